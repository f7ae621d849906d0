// Downloads a model with @huggingface/hub, and prints the path of its weights. Usage: node hub-client.js REPO
import { snapshotDownload } from "@huggingface/hub";

const { HF_ENDPOINT: hubUrl, HF_TOKEN: accessToken } = process.env;
const directory = await snapshotDownload({ repo: process.argv[2], hubUrl, accessToken });
console.log(`${directory}/model.safetensors`);
