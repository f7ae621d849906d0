//! `certs list`: shows the cluster's keys, and which processes use them.

use crate::{
    api::Api,
    error::Failure,
    output::{
        self, Format,
        table::{cell, render, table},
    },
};
use mooncake_proto::{
    api::{KeyDetails, KeyList, ProcessKey, SHORT_FINGERPRINT_DIGITS},
    text::escape,
};

/// How many other keys are shown without `-o wide`. Under an autoscaler there are thousands.
const SHOWN_OTHER_KEYS: usize = 10;

pub(super) async fn run(api: &Api, format: Format) -> Result<(), Failure> {
    output::print(format, &api.keys().await?, text);
    Ok(())
}

/// A fingerprint as tables and messages show it. Commands accept this form.
pub(super) fn fingerprint(key: &str) -> String {
    match output::is_wide() {
        true => escape(key).into(),
        false => format!("{:.SHORT_FINGERPRINT_DIGITS$}", escape(key)),
    }
}

fn text(list: &KeyList) -> String {
    let mut rows = table(&["PROCESS", "KEY", "EXPIRES", "NOTE"]);
    for process in &list.processes {
        let expiry = process
            .expires_at
            .as_deref()
            .map(|time| match time.split_once('T') {
                Some((date, _)) if !output::is_wide() => date,
                _ => time,
            });
        rows.add_row(vec![
            cell(&process.process),
            cell(process.key.as_deref().map_or("-".into(), fingerprint)),
            cell(expiry.unwrap_or("-")),
            cell(remarks(process)),
        ]);
    }
    let mut sections = vec![render(rows)];
    if !list.others.is_empty() {
        let count = if output::is_wide() {
            usize::MAX
        } else {
            SHOWN_OTHER_KEYS
        };
        let (shown, hidden) = list.others.split_at(count.min(list.others.len()));
        let mut text = key_table(&["OTHER KEY", "OWNER", "NODES", "FIRST USED"], shown, |key| {
            &key.seen_at
        });
        if !hidden.is_empty() {
            text += &format!("\nand {} older ones, which -o wide shows", hidden.len());
        }
        sections.push(text);
    }
    sections.push(match list.revoked.is_empty() {
        true => "no key is revoked".into(),
        false => key_table(
            &["REVOKED KEY", "OWNER", "NODES", "REVOKED"],
            &list.revoked,
            |key| &key.revoked_at,
        ),
    });
    Vec::from_iter(sections.iter().map(|text| text.trim_end())).join("\n\n")
}

fn remarks(process: &ProcessKey) -> String {
    let remarks = [
        (process.key.is_none(), "no TLS"),
        (process.shared, "shared key"),
        (!process.enforces_revocations, "cannot enforce revocations"),
    ];
    Vec::from_iter(
        remarks
            .into_iter()
            .filter_map(|(applies, text)| applies.then_some(text)),
    )
    .join(", ")
}

fn key_table(
    header: &'static [&'static str],
    keys: &[KeyDetails],
    time: fn(&KeyDetails) -> &Option<String>,
) -> String {
    let mut rows = table(header);
    for key in keys {
        rows.add_row(vec![
            cell(fingerprint(&key.key)),
            cell(key.owner.as_deref().unwrap_or("unknown")),
            cell(key.node_count),
            cell(output::time(time(key).as_deref().unwrap_or("-"))),
        ]);
    }
    render(rows).trim_end().into()
}
