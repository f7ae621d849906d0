//! The codes of warnings.

use super::Warning;

/// What a warning describes.
enum Subject {
    /// The warning is about the request or its files, so it applies to every job that runs the request.
    Request,
    /// The warning is about the state of the cluster during one job or one update of a pin.
    Run,
    /// The warning counts as `Request` if it points to a field of the request, and otherwise as `Run`.
    Either,
}

macro_rules! codes {
    ($($variant:ident = $name:literal, $subject:ident;)*) => {
        /// The kind of a [`Warning`]. It is sent and stored by name, so that a code from a later release survives.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum WarningCode {
            $(#[doc = concat!("`", $name, "`")] $variant,)*
        }

        impl WarningCode {
            /// The stable name.
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)*
                }
            }
        }

        fn subject(name: &str) -> Subject {
            match name {
                $($name => Subject::$subject,)*
                // An unknown code comes from a node of a later release, which reports what it found in the files.
                _ => Subject::Request,
            }
        }
    };
}

codes! {
    ChecksumNotChecked = "checksum_not_checked", Either;
    ComponentNotIncluded = "component_not_included", Request;
    DuplicateWeights = "duplicate_weights", Request;
    EmptyDirectorySkipped = "empty_directory_skipped", Request;
    ExecutableDropped = "executable_dropped", Request;
    FilesUnchecked = "files_unchecked", Request;
    FiltersDropped = "filters_dropped", Request;
    HubCache = "hub_cache", Request;
    LayerSkipped = "layer_skipped", Request;
    LayoutKept = "layout_kept", Request;
    LfsPointer = "lfs_pointer", Request;
    MetadataSkipped = "metadata_skipped", Request;
    MissingFile = "missing_file", Request;
    MissingShard = "missing_shard", Request;
    MissingTensor = "missing_tensor", Request;
    ModelIdDropped = "model_id_dropped", Request;
    ModelIdTooDeep = "model_id_too_deep", Request;
    NameNotMoved = "name_not_moved", Request;
    PartialDownload = "partial_download", Request;
    PatternUnused = "pattern_unused", Request;
    PinLeavesScope = "pin_leaves_scope", Request;
    PriorityIgnored = "priority_ignored", Request;
    ReplicaCountAboveTargets = "replica_count_above_targets", Request;
    ReplicaCountBelowNodes = "replica_count_below_nodes", Request;
    SourceHasNoChecksums = "source_has_no_checksums", Request;
    SourceIsHtml = "source_is_html", Request;
    SourceUnversioned = "source_unversioned", Request;
    SpecialFileSkipped = "special_file_skipped", Request;
    TensorNotStored = "tensor_not_stored", Request;
    TruncatedFile = "truncated_file", Request;
    UnknownMember = "unknown_member", Request;
    UnsignedSkipped = "unsigned_skipped", Request;
    UnusedFileIncomplete = "unused_file_incomplete", Request;
    WebPage = "web_page", Request;
    WeightsDropped = "weights_dropped", Request;
    BaseIgnored = "base_ignored", Run;
    ChecksumNotMatched = "checksum_not_matched", Run;
    CopyDamaged = "copy_damaged", Run;
    CopyLost = "copy_lost", Run;
    CopyNotChecked = "copy_not_checked", Run;
    CopyOffline = "copy_offline", Run;
    FewerSeeds = "fewer_seeds", Run;
    MissingNodes = "missing_nodes", Run;
    NetworkDownload = "network_download", Run;
    NetworkDownloadFailed = "network_download_failed", Run;
    OutsideScope = "outside_scope", Run;
    OverQuota = "over_quota", Run;
    SeedReplaced = "seed_replaced", Run;
    SignatureRefused = "signature_refused", Run;
    SourceNotRead = "source_not_read", Run;
    SourceUnreadable = "source_unreadable", Run;
    Superseded = "superseded", Run;
    UpdateQueued = "update_queued", Run;
    // Only 0.6.0 and earlier emitted this warning. It no longer applies when such a job is retried.
    ChecksumNotEnforced = "checksum_not_enforced", Run;
}

impl Warning {
    /// A warning that refers to no field of the request.
    pub fn new(code: WarningCode, detail: impl Into<String>) -> Self {
        Self {
            code: code.name().into(),
            pointer: None,
            detail: detail.into(),
        }
    }

    /// Sets the JSON pointer to the field that the warning is about.
    #[must_use]
    pub fn at(mut self, pointer: impl Into<String>) -> Self {
        self.pointer = Some(pointer.into());
        self
    }

    /// Whether the warning has this code.
    pub fn is(&self, code: WarningCode) -> bool {
        self.code == code.name()
    }

    /// Whether the warning still holds when its job is retried.
    pub fn describes_request(&self) -> bool {
        match subject(&self.code) {
            Subject::Request => true,
            Subject::Run => false,
            Subject::Either => self.pointer.is_some(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unchecked_checksum_warning_is_about_the_request_only_if_it_has_a_json_pointer() {
        let unchecked = Warning::new(WarningCode::ChecksumNotChecked, "");
        assert!(!unchecked.describes_request());
        assert!(unchecked.at("/manifest/files/0/checksum").describes_request());
    }
}
