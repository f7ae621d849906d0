//! Assembles `/openapi.json` from the handlers' annotations, and adds what the middleware contributes to every
//! route: authentication, error responses and read consistency.

use super::auth::Rule;
use crate::context::MasterContext;
use axum::{
    http::header,
    routing::{MethodRouter, get},
};
use bytes::Bytes;
use mooncake_proto::api::{JobDetails, JobList, JobPreview, PROBLEM_JSON, Problem};
use serde_json::{Value, json};
use std::sync::Arc;
use utoipa::{
    OpenApi, ToSchema,
    openapi::{PathItem, RefOr, Schema},
};

#[derive(OpenApi)]
#[openapi(
    info(
        title = "Mooncake distribution",
        description = "Distributes model checkpoints to a fleet of nodes. Any master accepts any request."
    ),
    components(schemas(Problem, mooncake_proto::api::Refusal))
)]
struct Base;

pub(super) struct Document(Value);

impl Document {
    pub fn new() -> Self {
        let mut document = json!(Base::openapi());
        document["components"]["securitySchemes"]["token"] = json!({
            "type": "http",
            "scheme": "bearer",
            "description": "Required if the master runs with --admin-token-file. Each operation lists the lowest \
                            role that may call it: read, operate or admin. Scoped tokens may call those with \
                            `x-scoped-tokens: true`.",
        });
        document["components"]["schemas"]["Problem"]["properties"]["refusal"] =
            json!({"$ref": "#/components/schemas/Refusal"});
        document["components"]["responses"]["Problem"] = json!({
            "description": "An error; `code` identifies the cause",
            "content": {PROBLEM_JSON: {"schema": {"$ref": "#/components/schemas/Problem"}}},
        });
        Self(document)
    }

    pub fn add_schemas(&mut self, schemas: Vec<(String, RefOr<Schema>)>) {
        for (name, schema) in schemas {
            let mut schema = json!(schema);
            remove_composite_defaults(&mut schema);
            self.0["components"]["schemas"][name] = schema;
        }
    }

    pub fn add_path(&mut self, path: &str, item: &PathItem, rule: Option<Rule>) {
        let role = rule.map(|rule| rule.role);
        for (method, operation) in json!(item).as_object_mut().into_iter().flatten() {
            // The tag is the path segment after `/api/v1/`.
            operation["tags"] = json!([path.split('/').nth(3).unwrap_or("probes")]);
            operation["security"] = role.iter().map(|role| json!({"token": [role]})).collect();
            if let Some(rule) = rule {
                operation["x-scoped-tokens"] = rule.takes_scoped.into();
            }
            for status in ["4XX", "5XX"] {
                operation["responses"][status] = json!({"$ref": "#/components/responses/Problem"});
            }
            if role.is_some() && method == "get" {
                let own = operation["parameters"].as_array().cloned().unwrap_or_default();
                operation["parameters"] = own.into_iter().chain(consistency_parameters()).collect();
            }
            self.0["paths"][path][method] = operation.take();
        }
    }

    pub fn handler(&self) -> MethodRouter<Arc<MasterContext>> {
        let mut document = self.0.clone();
        add_base_schemas(&mut document["components"]["schemas"]);
        let body = Bytes::from(document.to_string());
        get(([(header::CONTENT_TYPE, "application/json")], body))
    }
}

/// Schemas that the document presents as the extension of a base, because generated clients have a type for each base.
/// An entry has the schema, its base, and the fields and flattened schemas that the base lacks. A new field needs no entry.
const BASES: [(&str, &str, &str); 7] = [
    ("CallerDetails", "WhoAmI", "TokenLimits"),
    (
        "ClusterReport",
        "ClusterHealth",
        "problems version_holds failure_tolerance connected_nodes cut_off_nodes outbound_only_nodes member_digests",
    ),
    ("DrainProgress", "DrainStatus", "blocked"),
    ("JobDetails", "JobSnapshot", "JobOrigin transfer waiting"),
    ("JobEntry", "JobSummary", "JobOrigin wait"),
    (
        "NodeEntry",
        "NodeView",
        "cordoned summary queued_bytes unfinished_transfers",
    ),
    ("TokenDetails", "TokenView", "TokenLimits"),
];

fn add_base_schemas(schemas: &mut Value) {
    for (name, base, additions) in BASES {
        let schema = schemas[name].take();
        schemas[base] = base_schema(&schema, additions);
        let mut all_of = vec![json!({"$ref": format!("#/components/schemas/{base}")})];
        all_of.extend(parts(&schema, |item| {
            additions.split(' ').any(|added| added == item)
        }));
        schemas[name] = json!({"allOf": all_of, "description": schema["description"]});
    }
    // No route refers to this schema, so it is added explicitly.
    schemas["CreateJobRequest"] = base_schema(
        &schemas["ManifestJobRequest"],
        "selector count seeds chosen_by base dry_run incomplete",
    );
}

fn base_schema(schema: &Value, additions: &str) -> Value {
    let mut base = match &parts(schema, |item| additions.split(' ').all(|added| added != item))[..] {
        [object] => object.clone(),
        several => json!({"allOf": several}),
    };
    base["description"] = schema["description"].clone();
    base
}

/// The parts of a struct's schema, reduced to the fields and flattened schemas whose names `keeps` accepts.
fn parts(schema: &Value, keeps: impl Fn(&str) -> bool) -> Vec<Value> {
    let mut parts = schema["allOf"]
        .as_array()
        .cloned()
        .unwrap_or_else(|| vec![schema.clone()]);
    parts.retain_mut(|part| {
        if let Some(target) = part["$ref"].as_str() {
            return keeps(target.trim_start_matches("#/components/schemas/"));
        }
        let Some(object) = part.as_object_mut() else {
            return false;
        };
        object.remove("description");
        if let Some(Value::Array(mut required)) = object.remove("required") {
            required.retain(|field| field.as_str().is_some_and(&keeps));
            object.extend((!required.is_empty()).then(|| ("required".into(), required.into())));
        }
        part["properties"].as_object_mut().is_some_and(|fields| {
            fields.retain(|field, _| keeps(field));
            !fields.is_empty()
        })
    });
    parts
}

/// Removes the defaults of objects and unions. OpenAPI Generator pastes them into Go and Java code, which then does not
/// compile.
fn remove_composite_defaults(schema: &mut Value) {
    match schema {
        Value::Object(fields) => {
            if ["$ref", "oneOf", "allOf"]
                .iter()
                .any(|key| fields.contains_key(*key))
            {
                fields.remove("default");
            }
            fields.values_mut().for_each(remove_composite_defaults);
        }
        Value::Array(items) => items.iter_mut().for_each(remove_composite_defaults),
        _ => {}
    }
}

fn consistency_parameters() -> [Value; 2] {
    [
        json!({
            "name": "consistency",
            "in": "query",
            "description": "`stale` reads this master's state and needs no leader",
            "schema": {"type": "string", "enum": ["linearizable", "stale"], "default": "linearizable"},
        }),
        json!({
            "name": "min_index",
            "in": "query",
            "description": "Only with `consistency=stale`: wait up to 2 s for this log index",
            "schema": {"type": "integer", "format": "int64", "minimum": 0},
        }),
    ]
}

/// Declares the schema of a body that has one of two forms.
macro_rules! either {
    ($name:ident: $first:ident | $second:ident) => {
        #[derive(serde::Serialize, ToSchema)]
        #[serde(untagged)]
        #[allow(dead_code, reason = "only the schema is used")]
        pub(super) enum $name {
            $first(Box<$first>),
            $second(Box<$second>),
        }
    };
}

either!(JobOrPreview: JobDetails | JobPreview);
either!(JobOrList: JobDetails | JobList);
