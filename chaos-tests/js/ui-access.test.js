// The page behind the shipped load balancer, with TLS, tokens and a revoked key.

import assert from "node:assert/strict";
import { writeFileSync } from "node:fs";
import { test } from "node:test";
import { button, buttons, inspect, link, open, rowOf, see } from "./browser.js";
import { Cluster, eventually } from "./cluster.js";

test("behind HAProxy with TLS", async (t) => {
  const cluster = await new Cluster().start(t, { masters: 3, secure: true });
  await cluster.addNode("--download-limit=2MiB/s");
  await cluster.addNode();
  const { page, region, signIn, step, dialog, fill, visit } = await open(t, cluster, await cluster.addBalancer());
  const token = (name, ...args) => cluster.ctl("token", "create", name, "--role=operate", ...args);
  const sources = `--sources=${cluster.dir}/sources/`;
  const distribute = async (values) => {
    await button(page, "Distribute").click();
    await fill(values);
    await button(dialog, "Start job").click();
  };

  await step("a scoped token signs in and distributes, but only within its scope", async () => {
    await signIn("wrong");
    await see(page, "the token is unknown");
    await signIn(await token("alice", "--models=team/small,team/slow", sources));
    await see(page, "sees only the models team/s");
    await distribute({ Source: cluster.source("small", 1), "Model name": "other/small" });
    await see(dialog.getByRole("alert"), /choose an id in its scope, with Model name$/);
    await fill({ "Model name": "team/small" });
    await button(dialog, "Start job").click();
    await see(dialog.getByRole("status"), "completed");
    await page.keyboard.press("Escape");
  });

  await step("it is not offered to cancel another team's job", async () => {
    const file = `${cluster.dir}/bob`;
    writeFileSync(file, await token("bob", "--team=other", "--models=team/slow", sources), { mode: 0o600 });
    await cluster.ctl(
      "distribute",
      `--token-file=${file}`,
      cluster.source("slow", 200),
      "--to=gpu-1:50052",
      "--model-id=team/slow",
      "--job-id=bobs",
    );
    await see(rowOf(region("Jobs"), "bobs"), "seeding");
    assert.deepEqual(await buttons(rowOf(region("Jobs"), "bobs")), []);
  });

  await step("a token that expires closes the open form, and the link survives the next sign-in", async () => {
    await button(page, "Sign out").click();
    await visit("#job=bobs");
    await signIn(await token("brief", "--expires=8s"));
    await button(dialog, "Cancel job").click();
    await see(page.getByRole("alert"), "token 'brief' expired");
    assert.equal(await page.getByRole("dialog").count(), 0);
    await signIn(cluster.token);
    await see(dialog, "Job bobs");
    await page.keyboard.press("Escape");
  });

  await step("a node whose key is revoked stands out, and the filter finds it", async () => {
    await cluster.ctl("certs", "revoke", "gpu-2:50052");
    await see(region("Fleet").locator(".badge.bad"), "1 revoked");
    await page.getByLabel("Filter nodes").fill("revoked");
    assert.deepEqual(await region("Nodes").locator("tbody td:first-child").allTextContents(), ["gpu-2:50052"]);
    await see(region("Nodes").locator(".badge.bad"), "revoked");
    await link(region("Nodes"), "gpu-2").click();
    await inspect(page, "revoked");
    const command = await dialog.locator(".notice code").textContent();
    await cluster.ctl(...command.split(" ").slice(1));
    await dialog.getByText("Its key is revoked").waitFor({ state: "detached" });
    await page.keyboard.press("Escape");
  });

  await step("a change goes through after the leader is killed, and a lost quorum is reported", async () => {
    const leader = await cluster.leader();
    await button(rowOf(region("Jobs"), "bobs"), "Cancel job").click();
    leader.process.kill("SIGKILL");
    await button(dialog, "Cancel job").click();
    await see(rowOf(region("Jobs"), "bobs"), "canceled");
    await see(region("Masters"), "2 of 3");
    cluster.masters.find((master) => master !== leader).process.kill("SIGKILL");
    await see(page.getByRole("alert"), "Cannot reach the cluster");
    cluster.startMaster(leader);
    await eventually(async () => (await page.locator("#notices").textContent()) === "");
  });
});
