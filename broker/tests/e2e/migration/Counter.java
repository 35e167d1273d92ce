import java.util.Properties;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.streams.KafkaStreams;
import org.apache.kafka.streams.StreamsBuilder;
import org.apache.kafka.streams.errors.StreamsUncaughtExceptionHandler.StreamThreadExceptionResponse;
import org.apache.kafka.streams.processor.StateRestoreListener;

/** Writes the running count of each key of "orders" to "counts", exactly once. Arguments: BOOTSTRAP STATE_DIR. */
public class Counter implements StateRestoreListener {
    public static void main(String[] args) {
        var config = new Properties();
        config.put("application.id", "counter");
        config.put("bootstrap.servers", args[0]);
        config.put("state.dir", args[1]);
        config.put("processing.guarantee", "exactly_once_v2");
        config.put("commit.interval.ms", 500);
        config.put("session.timeout.ms", 10_000);
        // Without a cache, every input record has one output record.
        config.put("statestore.cache.max.bytes", 0);
        config.put("default.key.serde", Serdes.StringSerde.class);
        config.put("default.value.serde", Serdes.StringSerde.class);
        var builder = new StreamsBuilder();
        builder.stream("orders").groupByKey().count().toStream().mapValues(count -> "" + count).to("counts");
        var streams = new KafkaStreams(builder.build(), config);
        streams.setGlobalStateRestoreListener(new Counter());
        streams.setUncaughtExceptionHandler(error -> StreamThreadExceptionResponse.REPLACE_THREAD);
        Runtime.getRuntime().addShutdownHook(new Thread(streams::close));
        streams.start();
    }

    public void onRestoreStart(TopicPartition partition, String store, long start, long end) {}

    public void onBatchRestored(TopicPartition partition, String store, long end, long count) {}

    public void onRestoreEnd(TopicPartition partition, String store, long count) {
        System.out.println("restored " + count);
    }
}
