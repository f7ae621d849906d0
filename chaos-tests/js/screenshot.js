// Makes docs/images/ui.png: a healthy cluster with two ready pins and a job in progress. Needs Hugging Face.
// Usage: MOONCAKE_BIN=target/debug CHROMIUM=/usr/bin/chromium node chaos-tests/js/screenshot.js

import { test } from "node:test";
import { open, see } from "./browser.js";
import { Cluster, eventually } from "./cluster.js";

test("the manual's picture", async (t) => {
  const cluster = await new Cluster().start(t, { masters: 3 });
  for (const pool of ["a", "a", "b"])
    await cluster.addNode(`--label=pool=${pool}`, "--allow-source=hf://", "--download-limit=20MiB/s");
  const files = ["--include=model.safetensors", "--include=config.json"];
  const pin = (name, model, targets) =>
    cluster.ctl("pin", "create", name, `hf://sentence-transformers/${model}`, targets, ...files, "--watch");
  await pin("embed", "all-MiniLM-L6-v2", "--all");
  await pin("search", "all-MiniLM-L12-v2", "--selector=pool=a");
  const { page, region } = await open(t, cluster, await cluster.leader());
  await see(region("Pin health"), "2 of 2");
  await cluster.ctl("distribute", "hf://distilbert/distilgpt2", "--all", ...files, "--job-id=distilgpt2");
  await eventually(async () => {
    const percent = await page.getByLabel("Job progress").first().getAttribute("aria-valuenow");
    return percent > 55 && percent < 100;
  });
  await page.screenshot({ path: `${import.meta.dirname}/../../docs/images/ui.png`, fullPage: true });
});
