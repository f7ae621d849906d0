//! Assembles `/openapi.json` from the handlers' annotations, and adds what the middleware contributes to every
//! route: authentication, error responses and read consistency.

use super::auth::Rule;
use crate::context::MasterContext;
use axum::{
    http::header,
    routing::{MethodRouter, get},
};
use bytes::Bytes;
use mooncake_proto::api::{
    ChosenBy, CreateJobRequest, JobDetails, JobPage, JobPreview, PROBLEM_JSON, Problem, SourceJobRequest,
};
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
    components(schemas(Problem))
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
        document["components"]["responses"]["Problem"] = json!({
            "description": "An error; `code` identifies the cause",
            "content": {PROBLEM_JSON: {"schema": {"$ref": "#/components/schemas/Problem"}}},
        });
        Self(document)
    }

    pub fn add_schemas(&mut self, schemas: Vec<(String, RefOr<Schema>)>) {
        for (name, schema) in schemas {
            let mut schema = json!(schema);
            // The released type cannot gain the fields, and it allows no others beside them.
            if name == "SourceJobRequest" {
                schema["properties"]["weights"] = json!({
                    "type": ["string", "null"],
                    "description": "Keep one format of weights: `auto`, a format such as `safetensors`, or `gguf:Q4_K_M`.",
                });
                schema["properties"]["signature"] = json!({
                    "type": ["string", "null"],
                    "description": "The text of a detached OpenSSF signature, at most 256 KiB. It is staged as `model.sig`.",
                });
                schema["properties"]["base"] = json!({
                    "oneOf": [{"type": "null"}, {"$ref": "#/components/schemas/ModelRef"}],
                    "description": "The version to send deltas against. Default: another version of the model",
                });
            }
            self.0["components"]["schemas"][name] = schema;
        }
    }

    pub fn add_path(&mut self, path: &str, item: &PathItem, rule: Option<Rule>) {
        let role = rule.map(|rule| rule.role);
        for (method, operation) in json!(item).as_object_mut().into_iter().flatten() {
            // The segment after /api/v1/.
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
        let body = Bytes::from(self.0.to_string());
        get(([(header::CONTENT_TYPE, "application/json")], body))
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

either!(JobRequest: SourceJobRequest | ManifestJobRequest);
either!(JobOrPreview: JobDetails | JobPreview);
either!(JobOrList: JobDetails | JobPage);

/// A job whose request lists the files.
#[derive(serde::Serialize, ToSchema)]
pub(super) struct ManifestJobRequest {
    #[serde(flatten)]
    request: CreateJobRequest,
    /// Nodes that each download a share of the source. Default: 1.
    #[schema(minimum = 1, maximum = 16)]
    seeds: Option<u32>,
    chosen_by: Option<ChosenBy>,
    /// The version to send deltas against. Default: another version of the model.
    base: Option<mooncake_proto::ids::ModelRef>,
    /// Check the request and describe the job, but do not create it.
    dry_run: Option<bool>,
}
