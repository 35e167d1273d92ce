package programs;

import static programs.Checks.always;
import static programs.Checks.eventually;
import static programs.Checks.same;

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

/** A broker, and what all programs do with one. */
final class Cluster {
    /** Settings of a topic that is compacted as soon as a segment is closed, at the least size that there is. */
    static final String EAGER = "segment.bytes=1048576 min.cleanable.dirty.ratio=0";
    /** Keys of the records of {@link #seal} begin so. */
    static final String FILLER = "filler-";
    /** 2023-11-14T22:13:20Z: where the times of records begin that must be the same in each run. */
    static final long LONG_AGO = 1_700_000_000_000L;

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

    /** "a=1 b=2" */
    static Map<String, String> settings(String text) {
        Map<String, String> settings = new HashMap<>();
        Arrays.stream(text.split(" ")).filter(each -> !each.isEmpty()).map(each -> each.split("=", 2))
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
        String always = "enable.auto.commit=false auto.offset.reset=earliest allow.auto.create.topics=false fetch.max.wait.ms=20 ";
        return new KafkaConsumer<>(client(always + settings), new StringDeserializer(), new StringDeserializer());
    }

    /** A member that has its partitions; it stays one until it is closed. */
    KafkaConsumer<String, String> member(String group, String topic) throws Exception {
        KafkaConsumer<String, String> member = consumer("client.id=member group.id=" + group);
        member.subscribe(List.of(topic));
        eventually(() -> {
            member.poll(Duration.ofMillis(100));
            Checks.that(!member.assignment().isEmpty(), "no partitions for " + group);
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
     * Kafka answers a change before its broker knows of it. It works through changes in order, so when it tells of the second of
     * two more, it is through with all before them. Corelane gets no such grace.
     */
    void settle() throws Exception {
        if (Main.told("broker").equals("corelane") && bootstrap.equals(Main.told("bootstrap"))) {
            return;
        }
        for (String value : List.of("1", "2")) {
            set("is-it-there", "retention.bytes=" + value);
            eventually(() -> same(value, setting("is-it-there", "retention.bytes"), "a change"));
        }
    }

    /** Null if there is no such topic. */
    String setting(String topic, String name) throws Exception {
        try {
            return admin.describeConfigs(List.of(topic(topic))).all().get().get(topic(topic)).get(name).value();
        } catch (ExecutionException refusal) {
            if (refusal.getCause() instanceof UnknownTopicOrPartitionException) {
                return null;
            }
            throw refusal;
        }
    }

    List<TopicPartition> partitions(String topic) {
        return reader().partitionsFor(topic).stream().map(each -> each.partition()).sorted()
            .map(index -> new TopicPartition(topic, index)).toList();
    }

    long offset(TopicPartition partition, OffsetSpec which) throws Exception {
        return admin.listOffsets(Map.of(partition, which)).partitionResult(partition).get().offset();
    }

    /** -1 if the group has none. */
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

    /** From an offset (-1: the first) until the position is the end, as Connect and Streams read; without fillers. */
    List<ConsumerRecord<String, String>> read(TopicPartition partition, long from) {
        reader().assign(List.of(partition));
        reader.seek(partition, from < 0 ? reader.beginningOffsets(List.of(partition)).get(partition) : from);
        long end = reader.endOffsets(List.of(partition)).get(partition), until = System.currentTimeMillis() + Checks.WAIT_MS_MAX;
        List<ConsumerRecord<String, String>> records = new ArrayList<>();
        while (reader.position(partition) < end) {
            always(System.currentTimeMillis() < until, partition + ": a reader stands still at " + reader.position(partition) + " of " + end);
            reader.poll(Duration.ofMillis(100)).forEach(records::add);
        }
        reader.unsubscribe();
        records.removeIf(record -> record.key() != null && record.key().startsWith(FILLER));
        return records;
    }

    /** With segments of 1 MiB, all that was written before is in closed segments afterwards. */
    void seal(TopicPartition partition) throws Exception {
        if (filler == null) {
            filler = producer("linger.ms=0");
        }
        for (int index = 0; index < 2; index++) {
            char[] value = new char[600_000];
            for (int position = 0; position < value.length; position++) {
                value[position] = (char) (random.nextInt() >>> 25);
            }
            filler.send(new ProducerRecord<>(partition.topic(), partition.partition(), LONG_AGO - 1000, FILLER + fillers++, new String(value))).get();
        }
    }

    /** Returns their offsets, when all are acknowledged. */
    static List<Long> write(KafkaProducer<String, String> producer, List<ProducerRecord<String, String>> records) throws Exception {
        List<Future<RecordMetadata>> sent = records.stream().map(producer::send).toList();
        producer.flush();
        List<Long> offsets = new ArrayList<>();
        for (Future<RecordMetadata> each : sent) {
            offsets.add(each.get().offset());
        }
        return offsets;
    }

    /** One request for which Kafka's clients have no method. */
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

    /** SIGKILL and a new start, by `run`. */
    void killAndStart() throws Exception {
        Checks.OUT.println("? kill and start the broker");
        always(System.in.read() == '\n', "the broker did not start again");
    }

    private void set(String topic, String settings) throws Exception {
        List<AlterConfigOp> operations = settings(settings).entrySet().stream()
            .map(each -> new AlterConfigOp(new ConfigEntry(each.getKey(), each.getValue()), AlterConfigOp.OpType.SET)).toList();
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
