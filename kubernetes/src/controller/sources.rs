//! Which sources the Pins of each namespace may use. The nodes' own allow list applies as well.

use mooncake_proto::source::{Prefix, Scheme, Source, hub_name, may_climb};
use std::str::FromStr;

/// Allows a source prefix in one namespace, or in all namespaces whose names start with a given text.
#[derive(Clone, Debug)]
pub(crate) struct Rule {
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
                    prefix: prefix.into(),
                })
            }
            _ => Err("expected NAMESPACE=PREFIX, with a prefix such as hf://org/, /srv/models or *".into()),
        }
    }
}

/// Normalizes a source, so that paths and the hub's repositories each have one spelling.
fn spelling(source: &str) -> String {
    let scheme = if source.starts_with('/') { "file://" } else { "" };
    hub_name(source).map_or(format!("{scheme}{source}"), |name| format!("hf://{name}"))
}

impl Rule {
    fn applies_to(&self, namespace: &str) -> bool {
        match self.namespace.strip_suffix('*') {
            Some(start) => namespace.starts_with(start),
            None => namespace == self.namespace,
        }
    }

    /// Whether the rule allows this source. The source must also start with the prefix as it is written. So `s3://b/x/`
    /// does not cover the object `x`, and `https://host/get` covers no query.
    fn covers(&self, source: &str) -> bool {
        let (own, other) = (spelling(&self.prefix), spelling(source));
        let ends: &[char] = match Scheme::of(source) {
            Some(Scheme::Hub | Scheme::Registry) => &['/', '@', ':'],
            _ => &['/'],
        };
        let continues = |rest: &str| own.ends_with('/') || rest.is_empty() || rest.starts_with(ends);
        let named = |text: &str| Prefix::of(&Source::parse(text).ok()?);
        // `oci://docker.io/NAME` is both an organization and an official repository.
        let mut readings = Prefix::parse(&self.prefix)
            .into_iter()
            .chain(named(&self.prefix).map(Prefix::without_tag));
        let is_below = named(source).is_some_and(|source| readings.any(|prefix| prefix.covers(&source)));
        self.prefix == "*"
            || (is_below && !may_climb(source) && other.strip_prefix(&own).is_some_and(continues))
    }
}

/// Fails unless the namespace may use this source. The error names the allowed prefixes.
pub(crate) fn check(rules: &[Rule], namespace: &str, source: &str) -> Result<(), String> {
    let rules = rules.iter().filter(|rule| rule.applies_to(namespace));
    if rules.clone().any(|rule| rule.covers(source)) {
        return Ok(());
    }
    let allowed = Vec::from_iter(rules.map(|rule| spelling(&rule.prefix)));
    let cause = match Source::parse(source) {
        _ if allowed.is_empty() => "may use no source".into(),
        Ok(_) if may_climb(source) => {
            return Err("no prefix covers a source that may have a component `..`".into());
        }
        Ok(_) => format!("may use only {}", allowed.join(", ")),
        Err(why) => return Err(format!("invalid source: {why}")),
    };
    Err(format!(
        "namespace {namespace} {cause}. An administrator can add this source to the chart's controller.sources"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn namespace_may_use_only_sources_within_its_prefixes() {
        let rules = [
            "a=hf://org/name",
            "a=https://host",
            "a=/srv/a/",
            "a=oci://reg/team/m",
            "a=oci://own",
            "a=oci://reg/tagged:v1",
            "a=oci://docker.io/official",
            "a=hf://org/reviewed@refs/pr/",
            "a=hf://org/released@v1",
            "b=hf://models/",
            "b=https://host/get?id=m",
            "team-*=s3://b/x",
            "*=hf://open/",
            "ops=*",
        ];
        let rules = rules.map(|rule| rule.parse().unwrap());
        for (namespace, source, is_allowed) in [
            ("a", "hf://org/name@v2", true),
            ("a", "hf://org/name2", false),
            ("a", "https://host/m.gguf?sig=a%2Fb", true),
            ("a", "https://host@evil/m", false),
            ("a", "oci://reg/team/m:v1", true),
            ("a", "oci://own:5000/m", false),
            ("a", "oci://reg/tagged:v1", true),
            ("a", "oci://reg/tagged:v10", false),
            ("a", "oci://docker.io/official:v1", true),
            ("a", "hf://org/reviewed@refs/pr/7", true),
            ("a", "hf://org/reviewed", false),
            ("a", "hf://org/released@v1%2Fnext", false),
            ("a", "https://host/get?file=x/../../secret", false),
            ("b", "https://host/get?id=m", true),
            ("b", "https://host/get?id=m@v2", false),
            ("b", "hf://models/name", true),
            ("b", "hf://models/org/name", false),
            ("a", "file:///srv/a/m", true),
            ("a", "/srv/a/m", true),
            ("a", "/srv/a", false),
            ("a", "/srv/a/../b", false),
            ("a", "/srv/a//../b", false),
            ("a", "hf://models/org/name", true),
            ("team-1", "s3://b/x?versionId=1", false),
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
        let climbing = check(&rules, "a", "/srv/a/../b").unwrap_err();
        assert!(climbing.contains("a component `..`"), "{climbing}");
    }
}
