//! Credentials for the sources below a prefix (`--source-credentials`), which replace those of the environment.
//!
//! They are variables with the environment's names: `NAME=VALUE` lines in a file, or a directory with one file per variable,
//! which is how Kubernetes mounts a Secret. No message or log contains a value.

use super::{
    authorization::{basic, bearer},
    failure::RequestError,
    prefixes::Prefixes,
};
use crate::task::{SourceFailure, TaskFailure, blocking};
use mooncake_proto::{
    failure::Code,
    source::{Cloud, Scheme},
};
use mooncake_runtime::input;
use object_store::{aws::AmazonS3ConfigKey, azure::AzureConfigKey, gcp::GoogleConfigKey};
use parking_lot::Mutex;
use reqwest::header::HeaderValue;
use std::{
    cmp::Reverse,
    collections::BTreeMap,
    fmt,
    path::{Path, PathBuf},
    str::FromStr,
    sync::Arc,
    time::{Duration, Instant},
};
use url::Url;

const FLAG: &str = "--source-credentials";
/// Names a PEM file with more certificate authorities for S3.
pub(super) const CA_BUNDLE: &str = "AWS_CA_BUNDLE";
const MAX_FILE_BYTES: u64 = 64 << 10;
/// How long requests wait for a file that was valid before. `COMMAND >FILE` leaves it empty while the command runs.
const REWRITE_TIME: Duration = Duration::from_secs(30);
const REWRITE_POLL: Duration = Duration::from_millis(200);

pub(super) type Variables = BTreeMap<String, String>;

/// The variables of one kind of source.
struct Kind {
    scheme: Scheme,
    /// The prefix of all of the variables' names.
    prefix: &'static str,
    /// The sets of variables that form a login. One must be complete, or a library would fall back to the machine's own
    /// identity. Errors suggest the first.
    logins: &'static [&'static [&'static str]],
    /// The variables that select the server.
    endpoint: &'static [&'static str],
    /// The variables that are inherited together with the endpoint, such as the region.
    settings: &'static [&'static str],
    /// Whether the client reads a variable that is in none of these lists.
    is_known: fn(&str) -> bool,
}

fn parses<K: FromStr>(name: &str) -> bool {
    name.to_ascii_lowercase().parse::<K>().is_ok()
}

/// Fails for a value on which `object_store` would panic.
pub(super) fn check_value(name: &str, value: &str) -> Result<(), String> {
    let is_url = || {
        Url::parse(&value.replace("{bucket}", "b")).is_ok_and(|url| matches!(url.scheme(), "http" | "https"))
    };
    if value.contains(char::is_control) && !value.starts_with('{') {
        Err(format!(
            "{name} contains a line break or another control character"
        ))
    } else if KINDS.iter().any(|kind| kind.endpoint.contains(&name)) && !name.ends_with("_NAME") && !is_url()
    {
        Err(format!(
            "{name} must be a URL that starts with http:// or https://"
        ))
    } else {
        Ok(())
    }
}

const KINDS: [Kind; 5] = [
    Kind {
        scheme: Scheme::Bucket(Cloud::Aws),
        is_known: |name| name == CA_BUNDLE || parses::<AmazonS3ConfigKey>(name),
        prefix: "AWS_",
        logins: &[
            &["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"],
            &["AWS_ROLE_ARN", "AWS_WEB_IDENTITY_TOKEN_FILE"],
            &[
                "AWS_CONTAINER_CREDENTIALS_FULL_URI",
                "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE",
            ],
            &["AWS_SKIP_SIGNATURE"],
        ],
        endpoint: &["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"],
        settings: &[
            "AWS_REGION",
            "AWS_DEFAULT_REGION",
            "AWS_VIRTUAL_HOSTED_STYLE_REQUEST",
        ],
    },
    Kind {
        scheme: Scheme::Bucket(Cloud::Google),
        is_known: parses::<GoogleConfigKey>,
        prefix: "GOOGLE_",
        logins: &[
            &["GOOGLE_SERVICE_ACCOUNT_KEY"],
            &["GOOGLE_APPLICATION_CREDENTIALS"],
            &["GOOGLE_BEARER_TOKEN"],
            &["GOOGLE_SKIP_SIGNATURE"],
        ],
        endpoint: &["GOOGLE_BASE_URL"],
        settings: &[],
    },
    Kind {
        scheme: Scheme::Bucket(Cloud::Azure),
        is_known: parses::<AzureConfigKey>,
        prefix: "AZURE_",
        logins: &[
            &["AZURE_STORAGE_ACCOUNT_KEY"],
            &["AZURE_STORAGE_SAS_KEY"],
            &["AZURE_STORAGE_SAS_TOKEN"],
            &["AZURE_TENANT_ID", "AZURE_CLIENT_ID", "AZURE_CLIENT_SECRET"],
            &["AZURE_TENANT_ID", "AZURE_CLIENT_ID", "AZURE_FEDERATED_TOKEN_FILE"],
            &["AZURE_SKIP_SIGNATURE"],
        ],
        endpoint: &[
            "AZURE_STORAGE_ACCOUNT_NAME",
            "AZURE_STORAGE_ENDPOINT",
            "AZURE_ENDPOINT",
        ],
        settings: &[],
    },
    Kind {
        scheme: Scheme::Hub,
        is_known: |_| false,
        prefix: "HF_",
        logins: &[&["HF_TOKEN"]],
        endpoint: &[],
        settings: &[],
    },
    Kind {
        scheme: Scheme::Web,
        is_known: |_| false,
        prefix: "HTTP_",
        logins: &[&["HTTP_BEARER_TOKEN"], &["HTTP_USERNAME", "HTTP_PASSWORD"]],
        endpoint: &[],
        settings: &[],
    },
];

impl Kind {
    fn of(source: &str) -> Option<&'static Self> {
        KINDS.iter().find(|kind| Some(kind.scheme) == Scheme::of(source))
    }

    /// Whether the variable belongs to this kind of source. `S3_ENDPOINT` counts too, because other tools use it.
    fn is_meant(&self, name: &str) -> bool {
        name.starts_with(self.prefix)
            || (self.scheme == Scheme::Bucket(Cloud::Aws) && name.starts_with("S3_ENDPOINT"))
    }

    /// The variables that have no effect.
    fn unknown<'a>(&self, variables: &'a Variables) -> impl Iterator<Item = &'a String> {
        let is_login = |name: &str| self.logins.iter().any(|login| login.contains(&name));
        variables
            .keys()
            .filter(move |name| !is_login(name) && !(self.is_known)(name))
    }

    /// Validates this kind's variables and drops all others. If they name no endpoint, it is inherited from
    /// `environment`.
    fn complete(
        &self,
        mut variables: Variables,
        environment: impl Fn(&str) -> Option<String>,
    ) -> Result<Variables, String> {
        variables.retain(|name, value| self.is_meant(name) && !value.is_empty());
        variables
            .iter()
            .try_for_each(|(name, value)| check_value(name, value))?;
        let is_set = |name: &&str| {
            let is_switch = name.ends_with("_SKIP_SIGNATURE");
            variables
                .get(*name)
                .is_some_and(|value| !is_switch || is_on(value))
        };
        if !self.logins.iter().any(|login| login.iter().all(is_set)) {
            let others = Vec::from_iter(self.logins.iter().take(2).map(|login| login.join(" and ")));
            return Err(format!("it has no complete login. Set {}", others.join(", or ")));
        }
        if !self.endpoint.iter().any(is_set) {
            // Reject an unsupported endpoint variable, or the login would be sent to the environment's server by
            // mistake.
            if let Some(name) = self.unknown(&variables).find(|name| name.contains("ENDPOINT")) {
                let remedy = self.endpoint.get(1).or(self.endpoint.first());
                let remedy = remedy.map_or("Remove it".into(), |known| format!("Use {known}"));
                return Err(format!("{name} is not supported. {remedy}"));
            }
            let has_region = variables.keys().any(|name| name.ends_with("_REGION"));
            let settings = self
                .settings
                .iter()
                .filter(|name| !(has_region && name.ends_with("_REGION")));
            for name in self.endpoint.iter().chain(settings) {
                if let Some(value) = environment(name) {
                    variables.entry((*name).to_owned()).or_insert(value);
                }
            }
        }
        Ok(variables)
    }
}

/// All of a node's credential files, the longest prefix first.
#[derive(Debug, Default)]
pub(crate) struct Credentials(Vec<Arc<CredentialFile>>);

impl Credentials {
    /// Parses values in the form `PREFIX=PATH`. A broken file fails only the sources below its prefix.
    pub(super) fn parse(values: &[String]) -> Result<Self, String> {
        let mut files = Vec::<Arc<CredentialFile>>::new();
        for value in values {
            let file = CredentialFile::parse(value)?;
            if files.iter().any(|other| other.name == file.name) {
                return Err(format!("{FLAG} is given twice for {}. Keep one", file.name));
            }
            files.push(file.into());
        }
        files.sort_by_key(|file| Reverse(file.name.len()));
        Ok(Self(files))
    }

    /// Reads every file, warns of unknown variables, and returns the errors. Blocking.
    pub(crate) fn check(&self) -> Vec<String> {
        let mut errors = Vec::new();
        for file in &self.0 {
            match file.read() {
                Ok(variables) => file
                    .kind
                    .unknown(&variables)
                    .for_each(|name| tracing::warn!(?file, name, "{FLAG} has an unknown variable")),
                Err(error) => errors.push(error),
            }
        }
        errors
    }

    /// How many files cannot be used now. Blocking.
    pub(crate) fn count_broken(&self) -> usize {
        self.0.iter().filter(|file| file.read().is_err()).count()
    }

    /// The credential file that covers `source`, or `None` if the environment applies.
    pub(super) fn find(&self, source: &Url) -> Option<&Arc<CredentialFile>> {
        self.0.iter().find(|file| file.covers(source))
    }

    /// The endpoint settings for `source`, joined into one string that identifies its object store. Blocking.
    pub(super) fn endpoint(&self, source: &Url) -> Option<String> {
        let file = self.find(source).map(|file| file.read()).transpose().ok()?;
        let value = |name: &&str| match &file {
            Some(variables) => variables.get(*name).cloned(),
            None => environment(name),
        };
        let values = Kind::of(source.as_str())?.endpoint.iter().filter_map(value);
        Some(Vec::from_iter(values.map(|value| value.trim_end_matches('/').to_owned())).join(" "))
    }
}

/// The credentials of one prefix.
pub(super) struct CredentialFile {
    /// The normalized prefix, without a final slash.
    name: String,
    prefix: Prefixes,
    kind: &'static Kind,
    path: PathBuf,
    /// Whether the file was valid when it was last read. A leaf lock.
    validity: Mutex<Validity>,
}

/// Whether a credential file has been read successfully, and since when it has been broken.
#[derive(Clone, Copy, PartialEq)]
enum Validity {
    Never,
    Valid,
    BrokenSince(Instant),
}

impl fmt::Debug for CredentialFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}={}", self.name, self.path.display())
    }
}

impl CredentialFile {
    fn parse(value: &str) -> Result<Self, String> {
        // The error does not quote the value, which may be a secret that was put here by mistake.
        let form = || {
            format!(
                "{FLAG}: write PREFIX=PATH, such as s3://team-a/=/etc/mooncake/team-a.env. The prefix starts with s3://, gs://, az://, hf://, http:// or https://, and has no password, query or wildcard. Registries use DOCKER_CONFIG"
            )
        };
        let (prefix, path) = value.rsplit_once('=').ok_or_else(form)?;
        let kind = Kind::of(prefix.trim()).filter(|_| prefix.contains("://"));
        let (kind, prefix) = kind
            .zip(Prefixes::parse(&[prefix.trim()]).ok())
            .ok_or_else(form)?;
        Ok(Self {
            name: prefix.names().collect(),
            prefix,
            kind,
            path: input::expand_home(path.trim().into()).map_err(|why| format!("{FLAG}: {why}"))?,
            validity: Mutex::new(Validity::Never),
        })
    }

    pub(super) fn covers(&self, source: &Url) -> bool {
        self.prefix.allows_url(source)
    }

    /// Adds this prefix to the message of a refusal, whose advice otherwise mentions only the environment.
    pub(super) fn explain(&self, mut error: RequestError) -> RequestError {
        if let RequestError::Final(SourceFailure { failure, .. }) = &mut error
            && failure.is_any(&[
                Code::SourceForbidden,
                Code::SourceNotFound,
                Code::SourceRefused,
                Code::SourceConfig,
            ])
        {
            failure.message += &format!(". For this source, the node uses its {FLAG} for {}", self.name);
        }
        error
    }

    /// Records a failed read. Returns whether the file was valid so recently that it is probably being rewritten.
    fn may_be_rewriting(&self) -> bool {
        let mut validity = self.validity.lock();
        if *validity == Validity::Valid {
            *validity = Validity::BrokenSince(Instant::now());
        }
        matches!(*validity, Validity::BrokenSince(since) if since.elapsed() < REWRITE_TIME)
    }

    /// Reads and validates the credentials. Blocking.
    fn read(&self) -> Result<Arc<Variables>, String> {
        let variables = match self.path.is_dir() {
            true => read_directory(&self.path, self.kind),
            false => input::read_text(&self.path, MAX_FILE_BYTES).and_then(|text| parse_lines(&text)),
        };
        let variables = variables.and_then(|variables| self.kind.complete(variables, environment));
        let (name, path) = (&self.name, self.path.display());
        let variables = variables.map_err(|why| format!("{FLAG} for {name}: cannot use {path}: {why}"))?;
        *self.validity.lock() = Validity::Valid;
        Ok(variables.into())
    }

    /// The variables as they are now. Waits while the file may be half written.
    pub(super) async fn variables(self: &Arc<Self>) -> Result<Arc<Variables>, TaskFailure> {
        loop {
            let file = self.clone();
            match blocking(move || file.read()).await? {
                Ok(variables) => return Ok(variables),
                Err(_) if self.may_be_rewriting() => tokio::time::sleep(REWRITE_POLL).await,
                Err(why) => {
                    tracing::warn!("{why}");
                    return Err(TaskFailure::transient(Code::SourceConfig, why));
                }
            }
        }
    }

    /// Waits up to `wait` for the variables to differ from the `refused` ones, and returns whether they did.
    pub(super) async fn is_renewed(
        self: &Arc<Self>,
        refused: &Variables,
        wait: Duration,
    ) -> Result<bool, TaskFailure> {
        let deadline = Instant::now() + wait;
        while *self.variables().await? == *refused {
            if Instant::now() >= deadline {
                return Ok(false);
            }
            tokio::time::sleep(REWRITE_POLL).await;
        }
        Ok(true)
    }

    /// The `Authorization` header for a hub or a web server.
    pub(super) async fn authorization(self: &Arc<Self>) -> Result<HeaderValue, TaskFailure> {
        let variables = self.variables().await?;
        let get = |name: &str| variables.get(name).map(String::as_str);
        let header = match get("HF_TOKEN").or(get("HTTP_BEARER_TOKEN")) {
            Some(token) => bearer(token),
            None => get("HTTP_USERNAME").and_then(|user| basic(user, get("HTTP_PASSWORD")?)),
        };
        header.ok_or_else(|| {
            let message = format!("{FLAG} for {}: the token contains a control character", self.name);
            TaskFailure::fatal(Code::SourceConfig, message)
        })
    }
}

/// Whether `object_store` interprets this value as true.
pub(super) fn is_on(value: &str) -> bool {
    matches!(&*value.to_ascii_lowercase(), "1" | "true" | "on" | "yes" | "y")
}

pub(super) fn environment(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.trim().is_empty())
}

fn read_directory(path: &Path, kind: &Kind) -> Result<Variables, String> {
    // Kubernetes replaces a Secret by moving this link, so a key and its secret are read from the same version.
    let version = path.join("..data").canonicalize().unwrap_or(path.to_owned());
    let mut variables = Variables::new();
    for entry in std::fs::read_dir(version).map_err(|error| error.to_string())? {
        let entry = entry.map_err(|error| error.to_string())?;
        if let Some(name) = entry.file_name().to_str().filter(|name| kind.is_meant(name)) {
            let value =
                input::read_text(&entry.path(), MAX_FILE_BYTES).map_err(|why| format!("{name}: {why}"))?;
            variables.insert(name.to_owned(), value.trim().to_owned());
        }
    }
    Ok(variables)
}

/// Reads what a shell, systemd or Docker would take as an environment file, and one profile of `~/.aws/credentials`.
/// Nothing is expanded, so `$` and `\` in a secret stay as they are.
fn parse_lines(text: &str) -> Result<Variables, String> {
    let mut variables = Variables::new();
    for (number, line) in (1..).zip(
        text.split_terminator('\n')
            .flat_map(|line| line.trim().split('\r')),
    ) {
        let line = line.trim();
        if line.is_empty() || line.starts_with(['#', ';', '[']) {
            continue;
        }
        let assignment = line.trim_prefix("export ").split_once('=');
        let (name, value) = assignment.ok_or_else(|| format!("line {number} is not NAME=VALUE"))?;
        let value = unquote(value.trim())
            .ok_or_else(|| format!("the quotes in line {number} do not enclose its value"))?;
        if variables
            .insert(name.trim().to_ascii_uppercase(), value.to_owned())
            .is_some()
        {
            return Err(format!(
                "line {number} sets a variable again. Keep one login in each file"
            ));
        }
    }
    Ok(variables)
}

/// The value without its quotes, and without a comment after it.
fn unquote(value: &str) -> Option<&str> {
    let Some(quote) = value.chars().next().filter(|first| matches!(first, '"' | '\'')) else {
        return Some(value.split(" #").next().unwrap_or_default().trim_end());
    };
    let (inner, rest) = value[1..].split_once(quote)?;
    (rest.trim().is_empty() || rest.trim_start().starts_with('#')).then_some(inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn variables(pairs: &[(&str, &str)]) -> Variables {
        pairs
            .iter()
            .map(|(name, value)| ((*name).into(), (*value).into()))
            .collect()
    }

    #[test]
    fn parser_accepts_shell_and_ini_syntax_and_hides_values_in_errors() {
        for text in [
            "AWS_KEY=a$b#c=\n",
            "# team a\r\nexport AWS_KEY='a$b#c='  # rotated weekly\r\n\r\n",
            "[default]\naws_key = a$b#c= # old\n",
            "  AWS_KEY=\"a$b#c=\"\r",
        ] {
            assert_eq!(
                parse_lines(text),
                Ok(variables(&[("AWS_KEY", "a$b#c=")])),
                "{text}"
            );
        }
        for text in ["s3cret", "A='s3cret", "A='s3'cret", "A=s3cret\nA=s3cret"] {
            let error = parse_lines(text).unwrap_err();
            assert!(error.contains("line") && !error.contains("s3"), "{error}");
        }
    }

    #[test]
    fn credentials_file_inherits_the_endpoint_from_the_environment_but_never_secrets() {
        let environment = |name: &str| Some(format!("inherited {name}"));
        let complete = |pairs: &[_]| Kind::of("s3://").unwrap().complete(variables(pairs), environment);
        let keys = [("AWS_ACCESS_KEY_ID", "k"), ("AWS_SECRET_ACCESS_KEY", "s")];
        let inherited = complete(&[keys[0], keys[1], ("AWS_REGION", "own"), ("HF_TOKEN", "t")]).unwrap();
        assert_eq!(inherited["AWS_ENDPOINT_URL"], "inherited AWS_ENDPOINT_URL");
        assert_eq!(inherited["AWS_REGION"], "own");
        assert!(!inherited.contains_key("AWS_SESSION_TOKEN") && !inherited.contains_key("HF_TOKEN"));
        assert!(!inherited.contains_key("AWS_DEFAULT_REGION"));
        for wrong in [
            ("AWS_ENDPOINT_URL", "store:9000"),
            ("S3_ENDPOINT", "https://store"),
            ("AWS_SESSION_TOKEN", "a\nb"),
        ] {
            assert!(
                complete(&[keys[0], keys[1], wrong])
                    .unwrap_err()
                    .contains(wrong.0)
            );
        }
        let own = [keys[0], keys[1], ("AWS_ENDPOINT_URL", "https://{bucket}.own")];
        assert_eq!(complete(&own), Ok(variables(&own)));
        for incomplete in [
            &[][..],
            &keys[..1],
            &[keys[0], ("AWS_SECRET_ACCESS_KEY", "")],
            &[("AWS_SKIP_SIGNATURE", "false")],
        ] {
            assert!(
                complete(incomplete)
                    .unwrap_err()
                    .contains("AWS_SECRET_ACCESS_KEY")
            );
        }
    }

    #[tokio::test]
    async fn request_waits_while_the_credentials_file_is_rewritten_but_fails_if_it_stays_invalid() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let write = |text| std::fs::write(file.path(), text).unwrap();
        let credentials =
            Arc::new(CredentialFile::parse(&format!("hf://={}", file.path().display())).unwrap());
        assert!(credentials.variables().await.is_err(), "it was never valid");
        for line in ["HF_TOKEN=older", "HF_TOKEN=old"] {
            write(line);
            assert_eq!(credentials.variables().await.unwrap()["HF_TOKEN"], line[9..]);
        }
        write("");
        let rewrite = async {
            while *credentials.validity.lock() == Validity::Valid {
                tokio::task::yield_now().await;
            }
            write("HF_TOKEN=new");
            std::future::pending().await
        };
        let variables = tokio::select! {
            variables = credentials.variables() => variables,
            never = rewrite => never,
        };
        assert_eq!(variables.unwrap()["HF_TOKEN"], "new");

        write("");
        *credentials.validity.lock() = Validity::BrokenSince(Instant::now() - REWRITE_TIME);
        assert!(credentials.variables().await.is_err());
    }

    #[test]
    fn source_uses_the_credentials_with_the_longest_matching_prefix() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("HF_TOKEN"), "t\n").unwrap();
        let parse = |prefixes: &[&str]| {
            Credentials::parse(&Vec::from_iter(
                prefixes
                    .iter()
                    .map(|prefix| format!("{prefix}={}", dir.path().display())),
            ))
        };
        let credentials = parse(&["hf://Org/", "hf://org/model", "hf://"]).unwrap();
        for (source, expected) in [
            ("hf://ORG/model@v1/f", "hf://org/model"),
            ("hf://org/model2", "hf://org"),
            ("hf://org2/m", "hf://"),
        ] {
            assert_eq!(credentials.find(&source.parse().unwrap()).unwrap().name, expected);
        }
        assert!(credentials.find(&"s3://org/model".parse().unwrap()).is_none());
        assert!(parse(&["hf://org", "hf://Org/"]).unwrap_err().contains("twice"));
        for prefix in ["oci://registry", "/models", "https://user:s3cret@host/"] {
            let error = parse(&[prefix]).unwrap_err();
            assert!(
                error.contains("PREFIX=PATH") && !error.contains("s3cret"),
                "{error}"
            );
        }
    }
}
