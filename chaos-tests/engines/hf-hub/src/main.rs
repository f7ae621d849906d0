//! Downloads a model with the `hf-hub` crate, and prints the path of its weights. Usage: hf-hub-client 0.4|1.0 REPO

use std::{env, error::Error};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let [_, version, repo] = &Vec::from_iter(env::args())[..] else {
        return Err("usage: hf-hub-client 0.4|1.0 REPO".into());
    };
    let weights = if version == "0.4" {
        let builder = hf_hub_0::api::tokio::ApiBuilder::from_env().with_token(env::var("HF_TOKEN").ok());
        let repo = builder.with_progress(false).build()?.model(repo.clone());
        for file in repo.info().await?.siblings {
            repo.get(&file.rfilename).await?;
        }
        repo.get("model.safetensors").await?
    } else {
        let (owner, name) = repo.split_once('/').ok_or("expected ORG/NAME")?;
        let repo = hf_hub::HFClient::new()?.model(owner, name);
        repo.snapshot_download().send().await?.join("model.safetensors")
    };
    println!("{}", weights.display());
    Ok(())
}
