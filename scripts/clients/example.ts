// Runs a job and reads a pin with the generated TypeScript client. Usage: node example.js URL REQUEST_FILE
import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { Configuration, JobStatus, ManifestJobRequestFromJSON, ModelDistributionApi, PinsApi } from "./index";

async function main(basePath: string, requestFile: string): Promise<void> {
  const config = new Configuration({ basePath, accessToken: process.env.MOONCAKE_TOKEN });
  const jobs = new ModelDistributionApi(config);
  const jobRequest = ManifestJobRequestFromJSON(JSON.parse(readFileSync(requestFile, "utf8")));

  const created = await jobs.createJob({ jobRequest });
  assert("jobId" in created);
  let job = created;
  while (job.status !== JobStatus.Completed) {
    assert.notEqual(job.status, JobStatus.Failed, job.lastError ?? undefined);
    const polled = await jobs.listJobs({ jobId: job.jobId, since: job.version, wait: "5s" });
    assert("jobId" in polled);
    job = polled;
  }
  assert.equal(job.placements.length, 2);

  const pin = await new PinsApi(config).getPin({ name: "demo" });
  assert.deepEqual([pin.current.stagedNodes, pin.minReady, pin.maxReloading], [2, "50%", "1"]);
}

void main(process.argv[2], process.argv[3]);
