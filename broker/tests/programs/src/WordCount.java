package programs;

import java.util.List;
import java.util.Properties;

import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.streams.KafkaStreams;
import org.apache.kafka.streams.StreamsBuilder;
import org.apache.kafka.streams.kstream.Materialized;
import org.apache.kafka.streams.processor.StateRestoreListener;

/** The application that {@link Streams} starts and kills. It prints how many records it restores. */
public final class WordCount implements StateRestoreListener {
    public static void main(String[] arguments) {
        Properties settings = new Properties();
        // With the cache disabled, every count update is written to the changelog.
        settings.putAll(Cluster.settings("application.id=count bootstrap.servers=" + arguments[0] + " state.dir=state "
            + "commit.interval.ms=500 repartition.purge.interval.ms=500 statestore.cache.max.bytes=0 session.timeout.ms=10000"));
        settings.put("processing.guarantee", arguments.length > 1 ? arguments[1] : "at_least_once");
        settings.put("default.key.serde", Serdes.StringSerde.class);
        settings.put("default.value.serde", Serdes.StringSerde.class);
        StreamsBuilder builder = new StreamsBuilder();
        builder.<String, String>stream("text").flatMapValues(line -> List.of(line.split(" "))).groupBy((key, word) -> word)
            .count(Materialized.as("words")).toStream().mapValues(String::valueOf).to("counts");
        KafkaStreams streams = new KafkaStreams(builder.build(), settings);
        streams.setGlobalStateRestoreListener(new WordCount());
        streams.start();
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
