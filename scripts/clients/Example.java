import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import org.openapitools.client.model.JobDetails;
import org.openapitools.client.model.JobOrList;
import org.openapitools.client.model.JobOrPreview;
import org.openapitools.client.model.JobRequest;
import org.openapitools.client.model.JobStatus;
import org.openapitools.client.model.PinDetails;

/** Parses saved bodies with the generated Java models. Usage: java -ea Example REQUEST CREATED COMPLETED PIN */
final class Example {
    public static void main(String[] files) throws IOException {
        String id = JobRequest.fromJson(read(files[0])).getManifestJobRequest().getJobId();
        JobDetails created = JobOrPreview.fromJson(read(files[1])).getJobDetails();
        assert created.getJobId().equals(id) : created;

        JobDetails job = JobOrList.fromJson(read(files[2])).getJobDetails();
        assert job.getStatus() == JobStatus.COMPLETED && job.getPlacements().size() == 2 : job;

        PinDetails pin = PinDetails.fromJson(read(files[3]));
        assert pin.getCurrent().getStagedNodes() == 2 : pin;
        assert pin.getMinReady().getString().equals("50%") && pin.getMaxReloading().getString().equals("1") : pin;
    }

    private static String read(String file) throws IOException {
        return Files.readString(Path.of(file));
    }
}
