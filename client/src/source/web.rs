//! A single file at an HTTP URL.

use super::{
    backend::{Backend, Lister, Tree},
    context::Context,
    downloader,
    failure::invalid,
    file::SourceFile,
    http::{Target, protocol, size_of},
    requests::{first_byte, read_range},
    selection,
    version::{self, Version},
};
use crate::task::{SourceFailure, TaskFailure};
use async_trait::async_trait;
use bytes::Bytes;
use mooncake_model_files::{Entry, Filter};
use mooncake_proto::{
    api::{Warning, WarningCode},
    source::decode,
};
use reqwest::header::CONTENT_TYPE;
use std::{ops::Range, sync::Arc};
use url::Url;

const DIRECTORY: &str = "an HTTP directory cannot be listed. Name one file, or send a manifest";

pub(super) struct Web(pub(super) Url);

#[async_trait]
impl Backend for Web {
    async fn list(&self, lister: &Lister<'_>, mut filter: Filter) -> Result<Tree, SourceFailure> {
        let path = decode(self.0.path())?;
        let name = path.rsplit('/').next().filter(|name| !name.is_empty());
        let name = name.ok_or_else(|| invalid(DIRECTORY))?;
        let target = Target::web(&self.0, lister.allow);
        let mut response = first_byte(lister, &target).await?;
        // The file has just been written, or the server reports the time of each response.
        if Version::of(&response).is_recent() && !lister.names_only {
            tokio::time::sleep(version::SETTLING_TIME).await;
            response = first_byte(lister, &target).await?;
        }
        let headers = response.headers();
        let is_html = headers
            .get(CONTENT_TYPE)
            .is_some_and(|kind| kind.as_bytes().starts_with(b"text/html"));
        // Web servers redirect a directory to its name with a slash, and serve an index page there.
        if is_html && response.url().path().ends_with('/') {
            return Err(invalid(DIRECTORY));
        }
        let size = size_of(&response);
        let version = Version::of(&response);
        filter.accept(name)?;
        let mut entries = vec![Entry {
            path: name.into(),
            size_bytes: size.ok_or_else(|| protocol(&lister.subject, "does not report the file's size"))?,
            checksum: version
                .label()
                .or(version.listed().map(|_| String::new()))
                .as_deref()
                .map(version::pin),
            url: self.0.to_string(),
        }];
        let mut warnings = selection::select(lister, filter, &mut entries).await?;
        if is_html {
            warnings.push(Warning::new(
                WarningCode::SourceIsHtml,
                "the URL serves a web page. Check that it is the download link",
            ));
        }
        Ok(Tree {
            provider: "http",
            model_id: selection::stem(name),
            entries,
            listed: version
                .listed()
                .map(|listed| (name.into(), listed))
                .into_iter()
                .collect(),
            unversioned: version
                .listed()
                .is_none()
                .then_some("the server sends no ETag or Last-Modified that would show a change"),
            warnings,
            ..Tree::default()
        })
    }

    async fn read(
        &self,
        lister: &Lister<'_>,
        file: &SourceFile,
        range: Range<u64>,
    ) -> Result<Bytes, SourceFailure> {
        let target = Target::web(&self.0, lister.allow);
        read_range(lister, file, range, &target).await
    }

    async fn fetch(&self, context: &Arc<Context>, file: &Arc<SourceFile>) -> Result<(), TaskFailure> {
        downloader::fetch(context, file, &Target::web(&self.0, &context.allow)).await
    }
}
