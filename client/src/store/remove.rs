//! Deletes models.
//!
//! The directory leaves its final path by one rename into the trash, which is emptied again at startup. A crash
//! therefore leaves the whole directory or none. Only a directory that this store published is removed.

use super::{
    Fence, FenceError, QUARANTINE, STAGED, STAGING, Store, TRASH,
    crash::step,
    error::{StoreError, io_error},
    naming,
    records::{DirectoryIdentity, StagedRecord},
    trash::{discard, discard_as, make_writable, remove_tree},
    tree::list,
};
use mooncake_proto::ids::ModelRef;
use std::{fs, io::ErrorKind, path::Path};

impl Store {
    /// Removes the model's published copy, staging and quarantined files, unless a later task has been accepted for
    /// it. Needs no free space. Safe to retry. Blocking.
    pub fn delete(&self, model: &ModelRef, fence: Fence) -> Result<(), FenceError> {
        let _model = self.inner.models.lock(model);
        let highest = self.inner.fences.of(model);
        if fence < highest {
            return Err(FenceError::Stale {
                model: Box::new(model.clone()),
                given: fence,
                highest,
            });
        }
        let local_copy = self.inner.copies.lock().get(model).cloned();
        let published = local_copy
            .as_ref()
            .filter(|local_copy| local_copy.if_published(|copy| copy.is_foreign()) == Some(false));
        let held = published
            .and_then(|local_copy| Some(DirectoryIdentity::of(&local_copy.dir.handle().metadata().ok()?)));
        if let Some(local_copy) = local_copy {
            local_copy.close("it was deleted");
            self.unlist(&local_copy, "it was deleted");
        }
        Ok(self.delete_files(model, held)?)
    }

    /// Deletes a model's files and records. `held` identifies the published directory in case its record is gone or out
    /// of date.
    fn delete_files(&self, model: &ModelRef, held: Option<DirectoryIdentity>) -> Result<(), StoreError> {
        let (context, key) = (&self.inner.context, naming::key(model));
        let record = context.own.join(STAGED).join(&key);
        let directory = self.root().join(naming::final_path(model));
        let published = held.or(StagedRecord::read(&record)?.map(|(record, _)| record.directory));
        match fs::symlink_metadata(&directory) {
            Ok(meta) if meta.is_dir() && published == Some(DirectoryIdentity::of(&meta)) => {
                make_writable(&directory, &meta).map_err(io_error("remove", &directory))?;
                step("delete::before_rename");
                discard_as(&context.own, &directory, Path::new(&key))?;
            }
            Ok(_) => {
                tracing::warn!(path = %directory.display(), "not deleting a path that this node did not publish")
            }
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {}
            Err(error) => return Err(io_error("examine", directory)(error)),
        }
        step("delete::before_record");
        discard(&context.own, &record)?;
        step("delete::after_record");
        discard(&context.own, &context.own.join(STAGING).join(&key))?;
        for path in [
            list(&context.own.join(QUARANTINE))?,
            list(&context.own.join(TRASH))?,
        ]
        .concat()
        {
            if path
                .file_name()
                .is_some_and(|name| name.as_encoded_bytes().starts_with(key.as_bytes()))
            {
                remove_tree(&path).map_err(io_error("remove", &path))?;
            }
        }
        let _parents = context.parents.lock();
        let mut parents = directory
            .ancestors()
            .skip(1)
            .take_while(|parent| *parent != self.root());
        let _ = parents.try_for_each(fs::remove_dir);
        Ok(())
    }
}
