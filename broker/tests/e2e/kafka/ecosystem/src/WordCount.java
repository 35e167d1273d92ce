package programs;

import java.util.List;
import java.util.Properties;
import java.util.stream.Collectors;

import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.streams.KafkaStreams;
import org.apache.kafka.streams.StreamsBuilder;
import org.apache.kafka.streams.kstream.Materialized;
import org.apache.kafka.streams.processor.StateRestoreListener;

/**
 * The application that {@link Streams} and {@link StreamsGroups} start and kill. Its arguments are the broker,
 * the processing guarantee and further settings. It prints how many records it restores, and which partitions it
 * believes each instance to have.
 */
public final class WordCount implements StateRestoreListener {
    public static void main(String[] arguments) throws InterruptedException {
        Properties settings = new Properties();
        // With the cache disabled, every count update is written to the changelog.
        settings.putAll(Cluster.settings("application.id=count bootstrap.servers=" + arguments[0] + " state.dir=state "
            + "commit.interval.ms=500 repartition.purge.interval.ms=500 statestore.cache.max.bytes=0 session.timeout.ms=10000"));
        settings.put("processing.guarantee", arguments.length > 1 ? arguments[1] : "at_least_once");
        settings.putAll(Cluster.settings(arguments.length > 2 ? arguments[2] : ""));
        if ("streams".equals(settings.get("group.protocol"))) {
            // The broker decides the session timeout, and the client rejects its own setting.
            settings.remove("session.timeout.ms");
        }
        settings.put("default.key.serde", Serdes.StringSerde.class);
        settings.put("default.value.serde", Serdes.StringSerde.class);
        StreamsBuilder builder = new StreamsBuilder();
        builder.<String, String>stream("text").flatMapValues(line -> List.of(line.split(" "))).groupBy((key, word) -> word)
            .count(Materialized.as("words")).toStream().mapValues(String::valueOf).to("counts");
        KafkaStreams streams = new KafkaStreams(builder.build(), settings);
        streams.setGlobalStateRestoreListener(new WordCount());
        streams.start();
        while (settings.containsKey("application.server")) {
            Thread.sleep(500);
            System.out.println(streams.metadataForAllStreamsClients().stream()
                .map(host -> host.port() + ": " + host.topicPartitions().size() + " active, " + host.standbyTopicPartitions().size() + " standby")
                .sorted().collect(Collectors.joining("; ", "hosts [", "]")));
        }
    }

    @Override
    public void onRestoreStart(TopicPartition partition, String store, long from, long to) {}

    @Override
    public void onBatchRestored(TopicPartition partition, String store, long offset, long count) {}

    @Override
    public void onRestoreEnd(TopicPartition partition, String store, long count) {
        System.out.println("restored " + count);
    }
}
