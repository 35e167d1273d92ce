package programs;

import static programs.Checks.*;

import java.io.IOException;
import java.net.URI;
import java.net.http.*;
import java.nio.file.*;
import java.time.Duration;
import java.util.*;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import org.apache.kafka.clients.admin.OffsetSpec;
import org.apache.kafka.common.TopicPartition;

/**
 * A distributed Connect worker copies a file through a topic into another file, and is killed while copying.
 */
final class Connect {
    private static final List<String> INTERNAL = List.of("connect-configs", "connect-offsets", "connect-status");
    private static final TopicPartition LINES = new TopicPartition("lines", 0);
    private static final Path IN = Path.of("in.txt"), OUT = Path.of("out.txt");

    private final Cluster cluster;
    private final HttpClient http = HttpClient.newBuilder().version(HttpClient.Version.HTTP_1_1).build();
    private final ObjectMapper json = new ObjectMapper();
    private final List<String> lines = new ArrayList<>();
    private ChildJvm worker;
    private int committedCount;

    Connect(Cluster cluster) {
        this.cluster = cluster;
    }

    void run() throws Exception {
        Files.writeString(Path.of("worker.properties"), """
            bootstrap.servers=%s
            listeners=http://127.0.0.1:%s
            group.id=connect
            key.converter=org.apache.kafka.connect.json.JsonConverter
            value.converter=org.apache.kafka.connect.json.JsonConverter
            config.storage.topic=connect-configs
            offset.storage.topic=connect-offsets
            status.storage.topic=connect-status
            config.storage.replication.factor=1
            offset.storage.replication.factor=1
            status.storage.replication.factor=1
            offset.flush.interval.ms=500
            plugin.discovery=service_load
            scheduled.rebalance.max.delay.ms=0
            consumer.session.timeout.ms=10000
            """.formatted(cluster.bootstrap, Main.property("port")));
        check("the worker creates its internal topics and copies a file", this::startAndCopy);
        check("the offset, config and status topics are compacted while the worker runs", this::compacted);
        check("after a kill, the worker resumes from its committed offsets", this::killed);
        check("connector updates, stops and deletions survive the kill", () -> {
            assertEquals("500", rest("GET", "connectors/source/config", null).path("batch.size").asText(), "the last configuration");
            assertEquals("STOPPED", rest("GET", "connectors/stopped/status", null).at("/connector/state").asText(), "the state");
            Set<String> names = new TreeSet<>();
            rest("GET", "connectors", null).forEach(name -> names.add(name.asText()));
            assertEquals(Set.of("sink", "source", "stopped"), names, "connectors");
            worker.assertNoErrorsLogged();
        });
        check("after an offset reset, the sink writes the whole topic again", this::reset);
    }

    private void startAndCopy() throws Exception {
        append(5000);
        start("worker-1");
        for (String topic : INTERNAL) {
            Transcript.recordStep(topic, cluster.partitions(topic).size() + " partitions, " + cluster.setting(topic, "cleanup.policy"));
            cluster.alter(topic, "segment.ms=1000 min.cleanable.dirty.ratio=0");
        }
        source("source", IN, 1000);
        for (String name : List.of("stopped", "deleted")) {
            source(name, Files.createFile(Path.of(name + ".txt")), 1000);
        }
        rest("PUT", "connectors/sink/config", Map.of("connector.class", "FileStreamSink", "topics", LINES.topic(), "file", OUT.toString()));
        rest("PUT", "connectors/stopped/stop", null);
        rest("DELETE", "connectors/deleted", null);
        source("source", IN, 500);
        eventually(() -> assertEquals(lines, copied(), "the copy"));
    }

    private void compacted() throws Exception {
        for (String topic : INTERNAL) {
            eventually(() -> {
                // Keep writing, because a segment rolls only on a later append.
                append(100);
                rest("PUT", "connectors/stopped/pause", null);
                rest("PUT", "connectors/stopped/stop", null);
                long written = 0;
                for (TopicPartition partition : cluster.partitions(topic)) {
                    written += cluster.offset(partition, OffsetSpec.latest());
                }
                assertTrue(cluster.read(topic).size() < written, topic + " is not compacted yet");
            });
        }
        eventually(() -> {
            assertEquals(Files.size(IN), rest("GET", "connectors/source/offsets", null).at("/offsets/0/offset/position").asLong(), "the source's position");
            assertEquals((long) lines.size(), cluster.committed("connect-sink", LINES), "the sink's offset");
        });
        committedCount = lines.size();
    }

    private void killed() throws Exception {
        worker.assertNoErrorsLogged();
        eventually(() -> {
            append(2000);
            assertTrue(cluster.offset(LINES, OffsetSpec.latest()) > committedCount, "no new line is in the topic");
        });
        worker.kill();
        // Drop a partial last line. The kill tore it in the sink's file, so it is not the broker's fault.
        String whole = Files.readString(OUT);
        Files.writeString(OUT, whole.substring(0, whole.lastIndexOf('\n') + 1));
        append(5000);
        start("worker-2");
        // If a batch fills up at the end of the file, the source holds back its remaining lines until the
        // file grows.
        String last = lines.get(lines.size() - 1);
        eventually(() -> {
            append(1);
            assertTrue(copied().contains(last), last + " is not copied");
        });
        // Delivery is at least once, so uncommitted lines may be duplicated.
        eventually(() -> assertEquals(lines, copied().stream().distinct().toList(), "the copy"));
        Set<String> committed = Set.copyOf(lines.subList(0, committedCount));
        assertEquals((long) committedCount, copied().stream().filter(committed::contains).count(), "copies of committed lines");
    }

    private void reset() throws Exception {
        rest("PUT", "connectors/sink/stop", null);
        eventually(() -> assertEquals(0, rest("GET", "connectors/sink/status", null).path("tasks").size(), "tasks"));
        rest("DELETE", "connectors/sink/offsets", null);
        Files.delete(OUT);
        rest("PUT", "connectors/sink/resume", null);
        eventually(() -> assertEquals(cluster.offset(LINES, OffsetSpec.latest()), (long) copied().size(), "lines"));
        assertEquals(lines, copied().stream().distinct().toList(), "the copy");
    }

    private void start(String name) throws Exception {
        worker = new ChildJvm(name, "org.apache.kafka.connect.cli.ConnectDistributed", "worker.properties");
        eventually(() -> assertEquals("healthy", restOnce("GET", "health", null).path("status").asText(), "the worker"));
    }

    private void source(String name, Path file, int batch) throws Exception {
        rest("PUT", "connectors/" + name + "/config",
            Map.of("connector.class", "FileStreamSource", "topic", LINES.topic(), "file", file.toString(), "batch.size", "" + batch));
    }

    private void append(int count) throws IOException {
        int from = lines.size();
        while (lines.size() < from + count) {
            lines.add("line " + lines.size());
        }
        Files.write(IN, lines.subList(from, lines.size()), StandardOpenOption.CREATE, StandardOpenOption.APPEND);
    }

    private static List<String> copied() throws IOException {
        return Files.exists(OUT) ? Files.readAllLines(OUT) : List.of();
    }

    /** Calls the REST API with retries, because a worker rejects requests while its group rebalances. */
    private JsonNode rest(String method, String path, Object body) throws Exception {
        JsonNode[] response = new JsonNode[1];
        eventually(() -> response[0] = restOnce(method, path, body));
        return response[0];
    }

    private JsonNode restOnce(String method, String path, Object body) throws Exception {
        HttpRequest request = HttpRequest.newBuilder(URI.create("http://127.0.0.1:" + Main.property("port") + "/" + path))
            .timeout(Duration.ofMillis(WAIT_MS_MAX)).header("content-type", "application/json")
            .method(method, HttpRequest.BodyPublishers.ofString(body == null ? "" : json.writeValueAsString(body))).build();
        try {
            HttpResponse<String> response = http.send(request, HttpResponse.BodyHandlers.ofString());
            assertTrue(response.statusCode() < 300, method + " " + path + ": " + response.body());
            return json.readTree(response.body());
        } catch (IOException unreachable) {
            throw new AssertionError(method + " " + path, unreachable);
        }
    }
}
