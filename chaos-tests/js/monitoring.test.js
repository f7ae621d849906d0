// Runs the files in deploy/monitoring in a real Prometheus that scrapes a cluster with TLS and tokens.

import assert from "node:assert/strict";
import { readFileSync, writeFileSync } from "node:fs";
import { test } from "node:test";
import { Cluster, eventually, freeAddress } from "./cluster.js";

const shipped = (name) => readFileSync(new URL(`../../deploy/monitoring/${name}`, import.meta.url), "utf8");

async function startPrometheus(cluster) {
  const { dir, masters, nodes } = cluster;
  const targets = (hosts) => JSON.stringify(hosts.map(({ http }) => http));
  const config = shipped("prometheus.yml")
    .replaceAll("15s", "2s")
    .replaceAll("/etc/mooncake", `${dir}/tls`)
    .replace(/\["master-1.*]/, targets(masters))
    .replace(/\["node-1.*]/, targets(nodes));
  writeFileSync(`${dir}/prometheus.yml`, config);
  writeFileSync(`${dir}/alerts.yml`, shipped("alerts.yml"));
  const address = await freeAddress();
  cluster.spawn("prometheus", [
    `--config.file=${dir}/prometheus.yml`,
    `--storage.tsdb.path=${dir}/tsdb`,
    `--web.listen-address=${address}`,
  ]);
  return async (path, query) => {
    const { data, error } = await (
      await fetch(`http://${address}/api/v1/${path}?${new URLSearchParams(query)}`)
    ).json();
    assert.ifError(error);
    return data;
  };
}

test("monitoring", async (t) => {
  const cluster = await new Cluster().start(t, { masters: 3, secure: true });
  await cluster.addNode();
  await cluster.addNode();
  const prometheus = await startPrometheus(cluster);
  await cluster.ctl("pin", "create", "chat", cluster.source("pinned", 1), "--all", "--watch");
  cluster.follow("chat", cluster.nodes[1], "--exec=true");
  await cluster.ctl("cluster", "snapshot", "save", `${cluster.dir}/backup.mcb`);
  const samples = (query) =>
    eventually(async () => {
      const { result } = await prometheus("query", { query });
      return result.length > 0 && result.every(({ value }) => Number.isFinite(Number(value[1]))) && result;
    }, query);
  await samples("sum(up) == 5");
  // After the first scrape, so that the rates of commits and syncs are not zero.
  await cluster.ctl("distribute", cluster.source("model", 4), "--all", "--watch");

  await t.test("every dashboard query returns data with the labels that its legend uses", async () => {
    const { templating, panels } = JSON.parse(shipped("dashboard.json"));
    const variables = { __rate_interval: "1m" };
    for (const { name, query } of templating.list.filter(({ type }) => type === "query")) {
      const [, metric, label] = query.match(/^label_values\((\w+), (\w+)\)$/);
      variables[name] = (await samples(metric))[0].metric[label];
    }
    for (const { expr, legendFormat = "" } of panels.flatMap(({ targets }) => targets)) {
      const [{ metric }] = await samples(expr.replace(/\$(\w+)/g, (_, name) => variables[name]));
      for (const [, label] of legendFormat.matchAll(/{{(\w+)}}/g)) assert.ok(metric[label], `${expr} lacks ${label}`);
    }
  });

  await t.test("every alert has a unit test and uses metrics that exist", async () => {
    for (const { name, query, lastError } of (await prometheus("rules")).groups[0].rules) {
      assert.ifError(lastError);
      assert.ok(shipped("alerts.test.yml").includes(`"${name}"`), name);
      // One metric exists only during a fault, which the next test causes.
      const metrics = query.match(/\b(master|mooncake|process)_\w+/g);
      for (const metric of metrics) if (metric !== "master_member_problem") await samples(metric);
    }
  });

  await t.test("alerts are quiet on a healthy cluster and become pending on real faults", async () => {
    // A busy test machine really does stall its masters and their disks.
    await samples('absent(ALERTS{alertname!~"Mooncake(MasterStalling|Slow.*)"})');
    const alert = (name) => samples(`ALERTS{alertname="Mooncake${name}"}`);
    await cluster.ctl("token", "create", "brief", "--role=read", "--expires=28s");
    // Its placement waits for it until the grace period ends.
    cluster.nodes[0].process.kill("SIGKILL");
    await cluster.ctl(
      "distribute",
      cluster.source("blocked", 1),
      `--to=${cluster.nodes[0].id}`,
      `--seed=${cluster.nodes[1].id}`,
    );
    await Promise.all(["PlacementsBlocked", "TokensExpiring", "NodesDown"].map(alert));
    const leader = await cluster.leader();
    const victims = [...cluster.masters.filter((master) => master !== leader), leader];
    for (const name of ["MasterDown", "NoQuorum", "MastersAbsent"]) {
      victims.shift().process.kill("SIGKILL");
      await alert(name);
      if (name === "MasterDown") await Promise.all(["RedundancyLost", "NoFailureTolerance"].map(alert));
    }
    await alert("NodeDisconnected");
  });
});
