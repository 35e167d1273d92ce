package programs;

import static programs.Checks.assertInvariant;
import static programs.Checks.eventually;
import static programs.Checks.assertEquals;

import java.net.Socket;
import java.io.DataInputStream;
import java.io.DataOutputStream;
import java.nio.ByteBuffer;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Random;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Future;

import org.apache.kafka.clients.admin.*;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.config.ConfigResource;
import org.apache.kafka.common.errors.UnknownTopicOrPartitionException;
import org.apache.kafka.common.requests.*;
import org.apache.kafka.common.serialization.*;

/** A connection to the broker under test, with helpers that all programs share. */
final class Cluster {
    /** Topic configs for the smallest allowed segments, which are compacted as soon as they are closed. */
    static final String EAGER_COMPACTION = "segment.bytes=1048576 min.cleanable.dirty.ratio=0";
    /** The key prefix of the records that {@link #seal} writes. */
    static final String FILLER = "filler-";
    /** The base (2023-11-14T22:13:20Z) of record timestamps that must be the same in every run. */
    static final long FIXED_TIMESTAMP_MS = 1_700_000_000_000L;

    final String bootstrap;
    final Admin admin;
    private final Random random = new Random(1);
    private KafkaConsumer<String, String> reader;
    private KafkaProducer<String, String> filler;
    private int fillers;

    Cluster(String bootstrap) {
        this.bootstrap = bootstrap;
        admin = Admin.create(Map.of("bootstrap.servers", bootstrap));
    }

    /** Parses configs of the form "a=1 b=2". */
    static Map<String, String> settings(String text) {
        Map<String, String> settings = new HashMap<>();
        Arrays.stream(text.split(" ")).filter(item -> !item.isEmpty()).map(item -> item.split("=", 2))
            .forEach(pair -> settings.put(pair[0], pair[1]));
        return settings;
    }

    static ConfigResource topic(String name) {
        return new ConfigResource(ConfigResource.Type.TOPIC, name);
    }

    KafkaProducer<String, String> producer(String settings) {
        return new KafkaProducer<>(client(settings), new StringSerializer(), new StringSerializer());
    }

    KafkaConsumer<String, String> consumer(String settings) {
        String defaults = "enable.auto.commit=false auto.offset.reset=earliest allow.auto.create.topics=false fetch.max.wait.ms=20 ";
        return new KafkaConsumer<>(client(defaults + settings), new StringDeserializer(), new StringDeserializer());
    }

    /** Joins a group and waits for an assignment. The consumer stays in the group until it is closed. */
    KafkaConsumer<String, String> member(String group, String topic) throws Exception {
        KafkaConsumer<String, String> member = consumer("client.id=member group.id=" + group);
        member.subscribe(List.of(topic));
        eventually(() -> {
            member.poll(Duration.ofMillis(100));
            Checks.assertTrue(!member.assignment().isEmpty(), "no partitions for " + group);
        });
        return member;
    }

    void create(String topic, int partitions, String settings) throws Exception {
        admin.createTopics(List.of(new NewTopic(topic, partitions, (short) 1).configs(settings(settings)))).all().get();
        settle();
    }

    void alter(String topic, String settings) throws Exception {
        set(topic, settings);
        settle();
    }

    /**
     * Waits until Kafka has applied all earlier metadata changes.
     *
     * <p>Kafka acknowledges a change before its broker has applied it. Changes are applied in order, so once
     * two further changes are visible, all earlier ones are complete. Corelane must not need this wait.
     */
    void settle() throws Exception {
        if (Main.property("broker").equals("corelane") && bootstrap.equals(Main.property("bootstrap"))) {
            return;
        }
        for (String value : List.of("1", "2")) {
            set("is-it-there", "retention.bytes=" + value);
            eventually(() -> assertEquals(value, setting("is-it-there", "retention.bytes"), "the probe config"));
        }
    }

    /** Returns the value of a topic config, or null if the topic does not exist. */
    String setting(String topic, String name) throws Exception {
        try {
            return admin.describeConfigs(List.of(topic(topic))).all().get().get(topic(topic)).get(name).value();
        } catch (ExecutionException error) {
            if (error.getCause() instanceof UnknownTopicOrPartitionException) {
                return null;
            }
            throw error;
        }
    }

    List<TopicPartition> partitions(String topic) {
        return reader().partitionsFor(topic).stream().map(item -> item.partition()).sorted()
            .map(index -> new TopicPartition(topic, index)).toList();
    }

    long offset(TopicPartition partition, OffsetSpec spec) throws Exception {
        return admin.listOffsets(Map.of(partition, spec)).partitionResult(partition).get().offset();
    }

    /** Returns the group's committed offset, or -1 if it has none. */
    long committed(String group, TopicPartition partition) throws Exception {
        OffsetAndMetadata found = admin.listConsumerGroupOffsets(group).partitionsToOffsetAndMetadata().get().get(partition);
        return found == null ? -1 : found.offset();
    }

    void commit(String group, TopicPartition partition, long offset) throws Exception {
        admin.alterConsumerGroupOffsets(group, Map.of(partition, new OffsetAndMetadata(offset))).all().get();
    }

    List<ConsumerRecord<String, String>> read(String topic) {
        return partitions(topic).stream().flatMap(partition -> read(partition, -1).stream()).toList();
    }

    /**
     * Reads from an offset (-1 for the log start) to the log end, as Connect and Streams do. Omits filler
     * records.
     */
    List<ConsumerRecord<String, String>> read(TopicPartition partition, long from) {
        reader().assign(List.of(partition));
        reader.seek(partition, from < 0 ? reader.beginningOffsets(List.of(partition)).get(partition) : from);
        long end = reader.endOffsets(List.of(partition)).get(partition), deadline = System.currentTimeMillis() + Checks.WAIT_MS_MAX;
        List<ConsumerRecord<String, String>> records = new ArrayList<>();
        while (reader.position(partition) < end) {
            assertInvariant(System.currentTimeMillis() < deadline, partition + ": the consumer is stuck at " + reader.position(partition) + " of " + end);
            reader.poll(Duration.ofMillis(100)).forEach(records::add);
        }
        reader.unsubscribe();
        records.removeIf(record -> record.key() != null && record.key().startsWith(FILLER));
        return records;
    }

    /**
     * Writes filler records, so that all earlier records of a topic with 1 MiB segments are in closed
     * segments.
     */
    void seal(TopicPartition partition) throws Exception {
        if (filler == null) {
            filler = producer("linger.ms=0");
        }
        for (int index = 0; index < 2; index++) {
            char[] value = new char[600_000];
            for (int position = 0; position < value.length; position++) {
                value[position] = (char) (random.nextInt() >>> 25);
            }
            filler.send(new ProducerRecord<>(partition.topic(), partition.partition(), FIXED_TIMESTAMP_MS - 1000, FILLER + fillers++, new String(value))).get();
        }
    }

    /** Sends the records and returns their offsets once all are acknowledged. */
    static List<Long> write(KafkaProducer<String, String> producer, List<ProducerRecord<String, String>> records) throws Exception {
        List<Future<RecordMetadata>> sent = records.stream().map(producer::send).toList();
        producer.flush();
        List<Long> offsets = new ArrayList<>();
        for (Future<RecordMetadata> item : sent) {
            offsets.add(item.get().offset());
        }
        return offsets;
    }

    /** Sends a raw request, for cases that Kafka's clients have no method for. */
    AbstractResponse call(AbstractRequest request) throws Exception {
        RequestHeader header = new RequestHeader(request.apiKey(), request.version(), "programs", 1);
        ByteBuffer frame = request.serializeWithHeader(header);
        try (Socket socket = new Socket("127.0.0.1", Integer.parseInt(bootstrap.split(":")[1]))) {
            socket.setSoTimeout((int) Checks.WAIT_MS_MAX);
            DataOutputStream out = new DataOutputStream(socket.getOutputStream());
            out.writeInt(frame.remaining());
            out.write(frame.array(), frame.arrayOffset() + frame.position(), frame.remaining());
            DataInputStream in = new DataInputStream(socket.getInputStream());
            return AbstractResponse.parseResponse(ByteBuffer.wrap(in.readNBytes(in.readInt())), header);
        }
    }

    /** Asks the {@code run} script to kill the broker with SIGKILL and restart it, and waits until it has. */
    void killAndRestart() throws Exception {
        Checks.OUT.println("? kill and start the broker");
        assertInvariant(System.in.read() == '\n', "the broker did not restart");
    }

    private void set(String topic, String settings) throws Exception {
        List<AlterConfigOp> operations = settings(settings).entrySet().stream()
            .map(item -> new AlterConfigOp(new ConfigEntry(item.getKey(), item.getValue()), AlterConfigOp.OpType.SET)).toList();
        admin.incrementalAlterConfigs(Map.of(topic(topic), operations)).all().get();
    }

    private KafkaConsumer<String, String> reader() {
        if (reader == null) {
            reader = consumer("max.poll.records=100000 auto.offset.reset=none");
        }
        return reader;
    }

    private Map<String, Object> client(String settings) {
        return new HashMap<>(settings("bootstrap.servers=" + bootstrap + " " + settings));
    }
}
