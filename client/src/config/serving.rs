//! Settings for the engines that read models from this node.

use clap::{ArgAction, builder::BoolishValueParser};
use mooncake_runtime::anonymous::AnonymousFlags;
use std::net::SocketAddr;

/// How engines get at the staged models.
#[derive(Clone, Debug, Default, clap::Args)]
pub(crate) struct ServingArgs {
    /// Never serve models or inventory without a token, even before the masters have sent the tokens
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, action = ArgAction::Set)]
    #[arg(default_value_t = false, default_missing_value = "true", value_parser = BoolishValueParser::new())]
    pub require_token: bool,

    #[allow(missing_docs)]
    #[command(flatten)]
    pub anonymous: AnonymousFlags,

    /// Listen address of a Hugging Face hub endpoint for the staged models, for HF_ENDPOINT [default: off]
    #[arg(long, value_name = "HOST:PORT")]
    pub hub_address: Option<String>,

    /// Download models that the hub endpoint does not have, if --allow-source covers them. With tokens, the caller
    /// needs the operate role
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, action = ArgAction::Set)]
    #[arg(default_value_t = false, default_missing_value = "true", value_parser = BoolishValueParser::new())]
    pub hub_pull_through: bool,

    /// Keep links to the staged models in ROOT/.hub-cache, for HF_HUB_CACHE
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, action = ArgAction::Set)]
    #[arg(default_value_t = false, default_missing_value = "true", value_parser = BoolishValueParser::new())]
    pub hub_cache: bool,
}

impl ServingArgs {
    /// Validates the hub flags, and returns the hub endpoint's listen address, if it is enabled.
    pub(super) fn check(
        &self,
        secret: Option<&super::Secret>,
        allow: &super::AllowList,
    ) -> Result<Option<SocketAddr>, String> {
        if self.hub_pull_through && (self.hub_address.is_none() || allow.is_empty()) {
            return Err(
                "--hub-pull-through needs --hub-address and an --allow-source such as hf://ORG/".into(),
            );
        }
        let Some(text) = &self.hub_address else {
            return Ok(None);
        };
        let address = super::listen_address("--hub-address", text)?;
        super::check_listen("--hub-address", &address, secret)?;
        Ok(Some(address))
    }
}

/// Parses `--push-url`, and returns it without a trailing slash.
pub(super) fn push_url(text: &str) -> Result<String, String> {
    let is_plain = |url: &url::Url| {
        let extras = (url.username(), url.password(), url.query(), url.fragment());
        matches!(url.scheme(), "http" | "https") && extras == ("", None, None, None)
    };
    let url = url::Url::parse(text).ok().filter(is_plain);
    let url =
        url.ok_or("expected a URL such as https://gateway.example.com:9300, without credentials or a query")?;
    Ok(url.as_str().trim_end_matches('/').to_owned())
}
