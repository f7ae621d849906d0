// Runs a job and reads a pin with the generated Go client. Usage: example URL REQUEST_FILE
package main

import (
	"context"
	"encoding/json"
	"log"
	"net/http"
	"os"

	"openapi"
)

func check(err error) {
	if response, ok := err.(*openapi.GenericOpenAPIError); ok {
		log.Fatalf("%v: %s", err, response.Body())
	} else if err != nil {
		log.Fatal(err)
	}
}

func must[T any](body T, _ *http.Response, err error) T {
	check(err)
	return body
}

func main() {
	config := openapi.NewConfiguration()
	config.Servers = openapi.ServerConfigurations{{URL: os.Args[1]}}
	client := openapi.NewAPIClient(config)
	jobs := client.ModelDistributionAPI
	ctx := context.WithValue(context.Background(), openapi.ContextAccessToken, os.Getenv("MOONCAKE_TOKEN"))

	text, err := os.ReadFile(os.Args[2])
	check(err)
	var request openapi.ManifestJobRequest
	check(json.Unmarshal(text, &request))

	job := must(jobs.CreateJob(ctx).JobRequest(openapi.ManifestJobRequestAsJobRequest(&request)).Execute()).JobDetails
	for job.Status != openapi.JOBSTATUS_COMPLETED {
		if job.Status == openapi.JOBSTATUS_FAILED {
			log.Fatal(job.GetLastError())
		}
		job = must(jobs.ListJobs(ctx).JobId(job.JobId).Since(job.Version).Wait("5s").Execute()).JobDetails
	}
	if len(job.Placements) != 2 {
		log.Fatalf("unexpected placements: %+v", job.Placements)
	}

	pin := must(client.PinsAPI.GetPin(ctx, "demo").Execute())
	if pin.Current.StagedNodes != 2 || *pin.GetMinReady().String != "50%" || *pin.GetMaxReloading().String != "1" {
		log.Fatalf("unexpected pin: %+v", pin)
	}
}
