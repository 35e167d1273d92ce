import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Properties;
import org.apache.flink.api.common.eventtime.WatermarkStrategy;
import org.apache.flink.api.common.functions.MapFunction;
import org.apache.flink.api.common.serialization.SimpleStringSchema;
import org.apache.flink.configuration.ConfigurationUtils;
import org.apache.flink.connector.base.DeliveryGuarantee;
import org.apache.flink.connector.kafka.sink.KafkaRecordSerializationSchema;
import org.apache.flink.connector.kafka.sink.KafkaSink;
import org.apache.flink.connector.kafka.sink.TransactionNamingStrategy;
import org.apache.flink.connector.kafka.source.KafkaSource;
import org.apache.flink.runtime.state.FunctionInitializationContext;
import org.apache.flink.runtime.state.FunctionSnapshotContext;
import org.apache.flink.streaming.api.checkpoint.CheckpointedFunction;
import org.apache.flink.streaming.api.environment.StreamExecutionEnvironment;

/**
 * A job that copies NAME-in to NAME-out exactly once, on a Flink cluster embedded in this JVM.
 *
 * <p>Usage: {@code Copy NAME INCREMENTING|POOLING}. It reads flink.properties and client.properties from the
 * working directory.
 */
public final class Copy {
    public static void main(String[] arguments) throws Exception {
        var name = arguments[0];
        var client = properties("client.properties");
        var text = new SimpleStringSchema();
        var source = KafkaSource.<String>builder()
                .setProperties(client)
                .setTopics(name + "-in")
                .setGroupId(name)
                .setValueOnlyDeserializer(text);
        var records = KafkaRecordSerializationSchema.<String>builder()
                .setTopic(name + "-out")
                .setKeySerializationSchema(text)
                .setValueSerializationSchema(text);
        var sink = KafkaSink.<String>builder()
                .setKafkaProducerConfig(client)
                .setRecordSerializer(records.build())
                .setDeliveryGuarantee(DeliveryGuarantee.EXACTLY_ONCE)
                .setTransactionalIdPrefix(name)
                .setTransactionNamingStrategy(TransactionNamingStrategy.valueOf(arguments[1]));
        var flink = StreamExecutionEnvironment.getExecutionEnvironment(ConfigurationUtils.createConfiguration(properties("flink.properties")));
        var stream = flink.fromSource(source.build(), WatermarkStrategy.noWatermarks(), "in");
        stream.sinkTo(sink.build());
        stream.map(new Faults()).setParallelism(1);
        flink.execute(name);
    }

    /**
     * A task that injects faults when control files appear. A file named {@code fail} fails one checkpoint. A
     * file named {@code hold} is renamed to {@code held} and blocks the checkpoint until it is deleted.
     */
    public static final class Faults implements MapFunction<String, String>, CheckpointedFunction {
        @Override
        public String map(String value) {
            return value;
        }

        @Override
        public void initializeState(FunctionInitializationContext context) {}

        @Override
        public void snapshotState(FunctionSnapshotContext context) throws Exception {
            if (Files.deleteIfExists(Path.of("fail"))) {
                throw new IllegalStateException("injected failure");
            }
            if (Files.exists(Path.of("hold"))) {
                var held = Files.move(Path.of("hold"), Path.of("held"));
                while (Files.exists(held)) {
                    Thread.sleep(50);
                }
            }
        }
    }

    private static Properties properties(String file) throws Exception {
        var properties = new Properties();
        try (var reader = Files.newBufferedReader(Path.of(file))) {
            properties.load(reader);
        }
        return properties;
    }
}
