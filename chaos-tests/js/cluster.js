// A cluster of real processes on loopback, for the tests that run under Node.js.

import { execFile, spawn } from "node:child_process";
import { randomBytes } from "node:crypto";
import { once } from "node:events";
import * as fs from "node:fs";
import { connect, createServer } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";
import { promisify } from "node:util";

export const DEADLINE_MS = 90_000;
export const binary = (name) => join(process.env.MOONCAKE_BIN, name);

/** Retries until `check` returns a truthy value. */
export async function eventually(check, what = check) {
  const deadline = Date.now() + DEADLINE_MS;
  for (let cause; ; await sleep(300)) {
    try {
      const value = await check();
      if (value) return value;
    } catch (error) {
      cause = error;
    }
    if (Date.now() > deadline) throw new Error(`timed out: ${what}`, { cause });
  }
}

/** An accepted connection keeps the port bound, so the kernel assigns it to nobody else. A server can still listen there. */
export async function freeAddress() {
  const server = createServer().listen(0, "127.0.0.1");
  await once(server, "listening");
  const { port } = server.address();
  connect(port, "127.0.0.1").unref();
  const [holder] = await once(server, "connection");
  holder.unref();
  server.close();
  return `127.0.0.1:${port}`;
}

const flags = (options) => Object.entries(options).map(([name, value]) => `--${name}=${value}`);

for (const signal of ["SIGINT", "SIGTERM"]) process.on(signal, () => process.exit(1));

export class Cluster {
  dir = fs.mkdtempSync(join(tmpdir(), "mooncake-"));
  token = randomBytes(32).toString("hex");
  masters = [];
  nodes = [];
  /** Added to the environment of the processes that start afterwards. */
  env = {};
  #children = [];
  #secure;
  #masterFlags;

  /** `secure` turns on TLS and tokens, and `flags` are for the masters. Everything stops when the test `t` ends. */
  async start(t, { masters, secure, flags = [] }) {
    const killAll = () => this.#children.forEach((child) => child.kill("SIGKILL"));
    process.on("exit", killAll);
    t.after(async () => {
      killAll();
      await fs.promises.rm(this.dir, { recursive: true, maxRetries: 10 });
    });
    this.#secure = secure;
    this.#masterFlags = flags;
    fs.mkdirSync(`${this.dir}/sources`);
    for (let id = 1; id <= masters; id++) {
      const [rpc, http] = [await freeAddress(), await freeAddress()];
      this.masters.push({ id, rpc, http, url: `${secure ? "https" : "http"}://${http}` });
    }
    if (secure) {
      fs.writeFileSync(`${this.dir}/token`, this.token, { mode: 0o600 });
      await this.ctl("certs", "init", `${this.dir}/tls`, ...this.masters.map(({ id }) => `--master=${id}=localhost`));
    }
    for (const master of this.masters) this.startMaster(master);
    await this.leader();
    return this;
  }

  #tls(name) {
    const dir = `${this.dir}/tls`;
    return (
      this.#secure && {
        "tls-ca-file": `${dir}/ca.crt`,
        "tls-cert-file": `${dir}/${name}.crt`,
        "tls-key-file": `${dir}/${name}.key`,
      }
    );
  }

  /** Starts a process, and prints the end of its log if it fails. */
  spawn(program, args) {
    const child = spawn(program, args, { env: { ...process.env, ...this.env }, stdio: ["ignore", "ignore", "pipe"] });
    let log = "";
    child.stderr.on("data", (text) => (log = (log + text).slice(-2000)));
    child.on("close", (code) => code && console.error(`${program} exited with code ${code}:\n${log}`));
    this.#children.push(child);
    return child;
  }

  startMaster(master) {
    const options = {
      "node-id": master.id,
      "data-dir": `${this.dir}/master-${master.id}`,
      "rpc-address": master.rpc,
      "http-address": master.http,
      "initial-cluster": this.masters.map(({ id, rpc, http }) => `${id}=${rpc}/${http}`),
      bootstrap: true,
      "heartbeat-ms": 200,
      "election-min-ms": 1500,
      "election-max-ms": 3000,
      ...this.#tls(`master-${master.id}`),
      ...(this.#secure && { "admin-token-file": `${this.dir}/token` }),
    };
    master.process = this.spawn(binary("mooncake_master"), [...flags(options), ...this.#masterFlags]);
  }

  /** Replaces the only master with one that is restored from the file `backup`. */
  async restore(backup) {
    const [master] = this.masters;
    master.process.kill("SIGKILL");
    await once(master.process, "close");
    const dir = `${this.dir}/master-${master.id}`;
    fs.rmSync(dir, { recursive: true });
    const options = {
      snapshot: backup,
      "data-dir": dir,
      "node-id": master.id,
      "initial-cluster": `${master.id}=${master.rpc}/${master.http}`,
    };
    await promisify(execFile)(binary("mooncake_master"), ["restore", ...flags(options)]);
    this.startMaster(master);
    await this.leader();
  }

  /** Starts HAProxy with TLS before three masters, from the shipped file with the edits that it asks for. */
  async addBalancer() {
    const [tls, address] = [`${this.dir}/tls`, await freeAddress()];
    await this.ctl("certs", "issue", tls, "--server=localhost");
    const addresses = { 9000: address, 9001: await freeAddress() };
    for (const [index, { http }] of this.masters.entries()) addresses[9003 + 10 * index] = http;
    const config = fs
      .readFileSync(new URL("../../deploy/haproxy.cfg", import.meta.url), "utf8")
      .replace(/^( *)#TLS /gm, "$1")
      .replace(/^.*#PLAIN$/gm, "")
      .replaceAll("/etc/mooncake/tls", tls)
      .replaceAll("balancer.crt", "server-localhost.crt")
      .replace(/127\.0\.0\.1:(\d+)/g, (_, port) => addresses[port]);
    fs.writeFileSync(`${this.dir}/haproxy.cfg`, config);
    this.spawn("/usr/sbin/haproxy", ["-f", `${this.dir}/haproxy.cfg`]);
    const url = `https://${address}`;
    await eventually(() => this.ctl("nodes", `--endpoint=${url}`));
    return { url };
  }

  async addNode(...args) {
    const name = `gpu-${this.nodes.length + 1}`;
    const node = { id: `${name}:50052`, root: `${this.dir}/${name}`, http: await freeAddress() };
    if (this.#secure) await this.ctl("certs", "issue", `${this.dir}/tls`, `--node=${node.id}=127.0.0.1`);
    const options = {
      "node-id": node.id,
      root: node.root,
      "data-address": "127.0.0.1:0",
      "http-address": node.http,
      masters: this.masters.map(({ rpc }) => rpc),
      "allow-source": `${this.dir}/sources`,
      transport: "tcp",
      ...this.#tls(`node-${name}_50052`),
    };
    node.process = this.spawn(binary("mooncake_client"), [...flags(options), ...args]);
    this.nodes.push(node);
    await eventually(async () => (await this.ctl("nodes", "--json")).includes(node.id));
  }

  /** Starts `mooncakectl follow`, which reports to `node` as an engine. */
  follow(pin, node, ...args) {
    const options = {
      endpoint: this.masters.map(({ url }) => url),
      "node-url": `${this.#secure ? "https" : "http"}://${node.http}`,
      ...(this.#secure && { "ca-file": `${this.dir}/tls/ca.crt`, "token-file": `${this.dir}/token` }),
    };
    return this.spawn(binary("mooncakectl"), ["follow", pin, ...flags(options), "--min-healthy=0s", ...args]);
  }

  /** Creates a source directory and returns its path. */
  source(name, mebibytes) {
    const dir = `${this.dir}/sources/${name}`;
    fs.mkdirSync(dir);
    fs.writeFileSync(`${dir}/model.bin`, randomBytes(mebibytes << 20));
    return dir;
  }

  async ctl(...args) {
    const env = {
      MOONCAKE_ENDPOINTS: this.masters.map(({ url }) => url).join(),
      ...(this.#secure && { MOONCAKE_TOKEN: this.token, MOONCAKE_CA_FILE: `${this.dir}/tls/ca.crt` }),
    };
    const { stdout } = await promisify(execFile)(binary("mooncakectl"), args, { env, timeout: DEADLINE_MS });
    return stdout.trim();
  }

  leader() {
    return eventually(async () => {
      const { leader_id } = JSON.parse(await this.ctl("cluster", "status", "--json"));
      return this.masters.find(({ id, process }) => id === leader_id && !process.killed);
    });
  }
}
