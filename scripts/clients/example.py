"""Runs a job and reads a pin with the generated Python client. Usage: example.py URL REQUEST_FILE"""

import os
import sys
from pathlib import Path

import openapi_client as api

client = api.ApiClient(api.Configuration(host=sys.argv[1], access_token=os.environ["MOONCAKE_TOKEN"]))
jobs = api.ModelDistributionApi(client)
request = api.ManifestJobRequest.from_json(Path(sys.argv[2]).read_text())

# The method is annotated with the type of a 200 response, but a 201 returns JobDetails.
job: object = jobs.create_job(api.JobRequest(request))
assert isinstance(job, api.JobDetails), job
while job.status != api.JobStatus.COMPLETED:
    assert job.status != api.JobStatus.FAILED, job.last_error
    job = jobs.list_jobs(job_id=job.job_id, since=job.version, wait="5s").actual_instance
    assert isinstance(job, api.JobDetails), job
assert len(job.placements) == 2, job

pin = api.PinsApi(client).get_pin("demo")
assert pin.current.staged_nodes == 2, pin
assert pin.min_ready and pin.min_ready.actual_instance == "50%", pin
assert pin.max_reloading and pin.max_reloading.actual_instance == "1", pin
