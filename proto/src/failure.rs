//! Why a node's task or request failed.

macro_rules! codes {
    ($($variant:ident = $name:literal,)*) => {
        /// The cause of a failure. Decisions depend on this, never on a message.
        ///
        /// It is sent and stored by name, so that a code from a later release survives.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Code {
            $(#[doc = concat!("`", $name, "`")] $variant,)*
        }

        impl Code {
            /// The stable name.
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)*
                }
            }

            /// The code with this name, or `None` if this release does not know the name.
            pub fn parse(name: &str) -> Option<Self> {
                match name {
                    $($name => Some(Self::$variant),)*
                    _ => None,
                }
            }
        }
    };
}

codes! {
    BlocksLost = "blocks_lost",
    Canceled = "canceled",
    ChecksumMismatch = "checksum_mismatch",
    ChecksumRequired = "checksum_required",
    CopyLost = "copy_lost",
    DeleteFailed = "delete_failed",
    DiskError = "disk_error",
    DiskFull = "disk_full",
    DiskNotWritable = "disk_not_writable",
    FinalFolderExists = "final_folder_exists",
    HttpSetup = "http_setup",
    InternalError = "internal_error",
    InvalidRequest = "invalid_request",
    JobFailed = "job_failed",
    LimitExceeded = "limit_exceeded",
    NoProgress = "no_progress",
    NotEnoughSpace = "not_enough_space",
    OrderUnreadable = "order_unreadable",
    Overloaded = "overloaded",
    PushAbandoned = "push_abandoned",
    RedirectRefused = "redirect_refused",
    ReservedName = "reserved_name",
    RootMismatch = "root_mismatch",
    SealMismatch = "seal_mismatch",
    SignatureRefused = "signature_refused",
    SizeMismatch = "size_mismatch",
    SourceArchived = "source_archived",
    SourceChanged = "source_changed",
    SourceConfig = "source_config",
    SourceForbidden = "source_forbidden",
    SourceInterrupted = "source_interrupted",
    SourceInvalid = "source_invalid",
    SourceNotAFile = "source_not_a_file",
    SourceNotAllowed = "source_not_allowed",
    SourceNotFound = "source_not_found",
    SourceProtocol = "source_protocol",
    SourceRateLimited = "source_rate_limited",
    SourceRefused = "source_refused",
    SourceUnavailable = "source_unavailable",
    SourceUntrusted = "source_untrusted",
    StagingClosed = "staging_closed",
    Timeout = "timeout",
    TooManyRedirects = "too_many_redirects",
    Unavailable = "unavailable",
    // New codes go last, so that the released ones keep their discriminants.
    PeerRefused = "peer_refused",
    PeerUnreachable = "peer_unreachable",
}
