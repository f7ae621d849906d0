//! The URL of one file, its credentials, and the URL that its redirects last ended at.

use crate::{
    source::{AllowList, authorization::bearer, credentials::CredentialFile},
    task::TaskFailure,
};
use parking_lot::Mutex;
use reqwest::{
    Client, Method, RequestBuilder,
    header::{AUTHORIZATION, CONTENT_TYPE, HeaderMap, HeaderValue},
};
use std::{path::PathBuf, sync::Arc};
use url::Url;

const FORM_TYPE: &str = "application/x-www-form-urlencoded";

/// What kind of server the origin is, which decides what its responses mean.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Service {
    Web,
    Hub,
    /// An OCI registry, or its token service.
    Registry,
}

/// Where a target's token is from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::source) enum Login {
    Anonymous,
    /// The operator has configured the token for this node.
    Configured,
    /// `hf auth login` has saved the token in the user's home directory.
    Saved,
    /// The hub has refused the saved token, so requests are sent without it.
    Refused,
}

pub(in crate::source) struct Target {
    pub(super) origin: Url,
    pub(super) service: Service,
    pub(in crate::source) token: Option<HeaderValue>,
    /// The file that `token` was read from. It is reread for each request, because a download can outlast a token.
    pub(in crate::source) token_file: Option<PathBuf>,
    /// The `--source-credentials` file that is used instead of `token`.
    pub(in crate::source) credentials: Option<Arc<CredentialFile>>,
    /// Where the token is from. A leaf lock.
    login: Mutex<Login>,
    /// A form body that is posted to `origin`, and never to a redirect's target.
    form: Option<String>,
    /// Where the redirects ended, so that a signed URL is requested once and not for every range. A leaf lock.
    link: Mutex<Option<Url>>,
    /// Held while the hub is asked for a link.
    pub(super) resolving: tokio::sync::Mutex<()>,
}

impl Target {
    pub(super) fn new(origin: Url) -> Self {
        Self {
            origin,
            service: Service::Web,
            token: None,
            token_file: None,
            credentials: None,
            login: Mutex::new(Login::Anonymous),
            form: None,
            link: Mutex::default(),
            resolving: Default::default(),
        }
    }

    pub(in crate::source) fn web(origin: &Url, allow: &AllowList) -> Self {
        Self {
            credentials: allow.credentials().find(origin).cloned(),
            ..Self::new(origin.clone())
        }
    }

    pub(in crate::source) fn hub(origin: Url, login: Login) -> Self {
        Self {
            service: Service::Hub,
            login: Mutex::new(login),
            ..Self::new(origin)
        }
    }

    pub(in crate::source) fn registry(origin: Url, form: Option<String>) -> Self {
        Self {
            service: Service::Registry,
            form,
            ..Self::new(origin)
        }
    }

    pub(super) fn has_token(&self) -> bool {
        matches!(self.login(), Login::Configured | Login::Saved)
    }

    pub(super) fn login(&self) -> Login {
        *self.login.lock()
    }

    /// Stops using a saved login after the hub has refused it. Returns whether later requests are sent without a token.
    pub(super) fn drop_saved_login(&self) -> bool {
        let mut login = self.login.lock();
        if *login == Login::Saved {
            *login = Login::Refused;
        }
        *login == Login::Refused
    }

    /// Whether `url` has the origin's scheme, host and port.
    pub(super) fn is_origin(&self, url: &Url) -> bool {
        self.origin.origin() == url.origin()
    }

    /// Builds a request. It carries credentials, the target's or those in `headers`, only if it goes to the origin. A
    /// web server may be shared, so its credentials are also sent only below their prefix.
    pub(super) async fn request(
        &self,
        client: &Client,
        method: Method,
        url: &Url,
        mut headers: HeaderMap,
    ) -> Result<RequestBuilder, TaskFailure> {
        let token = match (headers.remove(AUTHORIZATION), &self.credentials) {
            _ if !self.is_origin(url) => None,
            (Some(token), _) => Some(token),
            (None, Some(file)) if self.service == Service::Hub || file.covers(url) => {
                Some(file.authorization().await?)
            }
            (None, _) if self.has_token() => self.reread_token().await.or_else(|| self.token.clone()),
            (None, _) => None,
        };
        headers.extend(token.map(|token| (AUTHORIZATION, token)));
        // The builder also turns a login in the URL, which HF_ENDPOINT may have, into a header.
        let builder = match self.form.clone().filter(|_| *url == self.origin) {
            Some(form) => client
                .post(url.clone())
                .header(CONTENT_TYPE, FORM_TYPE)
                .body(form),
            None => client.request(method, url.clone()),
        };
        Ok(builder.headers(headers))
    }

    /// Reads the token from its file again. `None` if there is no file, or while it is being rewritten.
    async fn reread_token(&self) -> Option<HeaderValue> {
        let text = tokio::fs::read_to_string(self.token_file.as_ref()?).await.ok()?;
        bearer(&text).filter(|_| !text.trim().is_empty())
    }

    pub(super) fn link(&self) -> Option<Url> {
        self.link.lock().clone()
    }

    /// Caches the URL that the redirects ended at, and returns it.
    pub(super) fn remember(&self, link: &Url) -> Url {
        // A link that equals the origin is worth caching only for the hub, where it saves the request that resolves it.
        if *link != self.origin || self.service == Service::Hub {
            *self.link.lock() = Some(link.clone());
        }
        link.clone()
    }

    /// Drops the cached link, unless another request has already replaced it.
    pub(super) fn forget(&self, link: &Url) {
        self.link.lock().take_if(|known| known == link);
    }
}
