//! Which sources the Pins of each namespace may use. The nodes' own allow list applies as well.

use std::str::FromStr;

/// Allows a prefix in one namespace, or in all whose names start alike.
#[derive(Clone, Debug)]
pub struct Rule {
    namespace: String,
    prefix: String,
}

impl FromStr for Rule {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.split_once('=') {
            Some((namespace, prefix))
                if prefix == "*" || prefix.starts_with('/') || prefix.contains("://") =>
            {
                Ok(Self {
                    namespace: namespace.into(),
                    prefix: as_url(prefix),
                })
            }
            _ => Err("expected NAMESPACE=PREFIX, with a prefix such as hf://org/, /srv/models or *".into()),
        }
    }
}

fn as_url(source: &str) -> String {
    let scheme = if source.starts_with('/') { "file://" } else { "" };
    format!("{scheme}{source}")
}

impl Rule {
    fn applies_to(&self, namespace: &str) -> bool {
        match self.namespace.strip_suffix('*') {
            Some(start) => namespace.starts_with(start),
            None => namespace == self.namespace,
        }
    }

    /// Matches whole components. Only after a repository does `@` or `:` end one; after a host they would change it.
    fn covers(&self, source: &str) -> bool {
        let ends_component = |rest: &str| {
            self.prefix.ends_with('/')
                || rest.is_empty()
                || rest.starts_with('/')
                || (rest.starts_with('@') && self.prefix.starts_with("hf://"))
                || (rest.starts_with(['@', ':'])
                    && self
                        .prefix
                        .strip_prefix("oci://")
                        .is_some_and(|name| name.contains('/')))
        };
        self.prefix == "*"
            || (is_literal(source) && source.strip_prefix(&self.prefix).is_some_and(ends_component))
    }
}

/// Whether no parser or server could resolve the source to something outside its prefixes.
fn is_literal(source: &str) -> bool {
    let lower = source.to_ascii_lowercase();
    let decoded = lower.replace("%2e", ".").replace("%2f", "/").replace("%5c", "\\");
    let mut parts = decoded.split(['/', '@', '?', '#', ';']);
    !decoded.contains(|c: char| c == '\\' || c.is_control())
        && !decoded.contains("%252")
        && parts.all(|part| !matches!(part.trim(), "." | ".."))
}

/// The error names the allowed prefixes.
pub fn check(rules: &[Rule], namespace: &str, source: &str) -> Result<(), String> {
    let (rules, source) = (
        rules.iter().filter(|rule| rule.applies_to(namespace)),
        as_url(source),
    );
    if rules.clone().any(|rule| rule.covers(&source)) {
        return Ok(());
    }
    let allowed = Vec::from_iter(rules.map(|rule| rule.prefix.as_str()));
    let cause = match allowed.is_empty() {
        true => "may use no source".into(),
        false if is_literal(&source) => format!("may use only {}", allowed.join(", ")),
        false => return Err("the source has a backslash, a control character or a component . or ..".into()),
    };
    Err(format!(
        "namespace {namespace} {cause}. An administrator can add this source to the chart's controller.sources"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_namespace_stays_within_its_prefixes() {
        let rules = [
            "a=hf://org/name",
            "a=https://host",
            "a=/srv/a/",
            "a=oci://reg/team/m",
            "a=oci://own",
            "team-*=s3://b/x",
            "*=hf://open/",
            "ops=*",
        ];
        let rules = rules.map(|rule| rule.parse().unwrap());
        for (namespace, source, is_allowed) in [
            ("a", "hf://org/name@v2", true),
            ("a", "hf://org/name@refs%2Fpr%2F1/onnx", true),
            ("a", "hf://org/name2", false),
            ("a", "hf://org/name@../../other", false),
            ("a", "https://host/m.gguf?sig=a%2Fb", true),
            ("a", "https://host@evil/m", false),
            ("a", "https://host.evil/m", false),
            ("a", "https://host:8443/m", false),
            ("a", "oci://reg/team/m:v1", true),
            ("a", "oci://reg/team/m2:v1", false),
            ("a", "oci://own:5000/m", false),
            ("a", "file:///srv/a/m", true),
            ("a", "/srv/a/m", true),
            ("a", "/srv/a/../b", false),
            ("a", "/srv/a/.. ", false),
            ("a", "file:///srv/a/%2E%2e/b", false),
            ("a", "file:///srv/a/..%2fb", false),
            ("a", "file:///srv/a/.\t./b", false),
            ("a", "file:///srv/a/..\\b", false),
            ("ab", "hf://org/name", false),
            ("ab", "hf://open/name", true),
            ("team-1", "s3://b/x/m", true),
            ("team-1", "s3://b/xy", false),
            ("team", "s3://b/x/m", false),
            ("ops", "gs://any", true),
        ] {
            assert_eq!(
                check(&rules, namespace, source).is_ok(),
                is_allowed,
                "{namespace}: {source}"
            );
        }
        assert!(
            check(&[], "a", "hf://open/name")
                .unwrap_err()
                .contains("no source")
        );
        assert!("a=org/name".parse::<Rule>().is_err());
    }
}
