//! A file whose bytes are in memory, such as a detached signature in a `data:` URL.

use super::{
    backend::{Backend, Lister, Tree},
    context::{Context, disk_failure},
    failure::invalid,
    file::SourceFile,
    location::INLINE_FORM,
};
use crate::{
    memory::Payload,
    task::{SourceFailure, TaskFailure},
};
use async_trait::async_trait;
use bytes::Bytes;
use mooncake_model_files::Filter;
use std::{ops::Range, sync::Arc};

pub(super) struct Inline(pub(super) Bytes);

#[async_trait]
impl Backend for Inline {
    async fn list(&self, _: &Lister<'_>, _: Filter) -> Result<Tree, SourceFailure> {
        Err(invalid(INLINE_FORM))
    }

    async fn read(&self, _: &Lister<'_>, _: &SourceFile, range: Range<u64>) -> Result<Bytes, SourceFailure> {
        let bytes = self.0.get(range.start as usize..range.end as usize);
        Ok(bytes.map(|bytes| self.0.slice_ref(bytes)).unwrap_or_default())
    }

    async fn fetch(&self, context: &Arc<Context>, file: &Arc<SourceFile>) -> Result<(), TaskFailure> {
        file.check_size(Some(self.0.len() as u64))?;
        let pieces = self.0.chunks(context.sink.blocks().block_size() as usize);
        for (block, piece) in file
            .blocks
            .clone()
            .zip(pieces)
            .filter(|(block, _)| context.wants(*block))
        {
            let (sink, piece) = (context.sink.clone(), self.0.slice_ref(piece));
            let write = move || {
                let written = sink.write(block, Payload::Borrowed(&piece));
                written.map_err(|e| disk_failure(e.code(), &e))
            };
            context.spawn_write(write).done().await?;
        }
        Ok(())
    }
}
