// Counts the topic `numbers` by last digit with Flink. For each number it writes "NUMBER COUNT" to `counts`.
// Arguments: the bootstrap servers, and a folder for checkpoints. It goes on from the newest one.

import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Comparator;
import org.apache.flink.api.common.eventtime.WatermarkStrategy;
import org.apache.flink.api.common.functions.RichMapFunction;
import org.apache.flink.api.common.serialization.SimpleStringSchema;
import org.apache.flink.api.common.state.ValueStateDescriptor;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.connector.base.DeliveryGuarantee;
import org.apache.flink.connector.kafka.sink.KafkaRecordSerializationSchema;
import org.apache.flink.connector.kafka.sink.KafkaSink;
import org.apache.flink.connector.kafka.sink.TransactionNamingStrategy;
import org.apache.flink.connector.kafka.source.KafkaSource;
import org.apache.flink.streaming.api.environment.StreamExecutionEnvironment;

public class FlinkCount {
    public static class Count extends RichMapFunction<String, String> {
        @Override
        public String map(String number) throws IOException {
            var count = getRuntimeContext().getState(new ValueStateDescriptor<>("count", Long.class));
            count.update(count.value() == null ? 1 : count.value() + 1);
            return number + " " + count.value();
        }
    }

    public static void main(String[] args) throws Exception {
        var folder = Files.createDirectories(Path.of(args[1]));
        var settings = new Configuration();
        settings.setString("rest.bind-address", "127.0.0.1");
        settings.setString("execution.checkpointing.interval", "1s");
        settings.setString("execution.checkpointing.dir", folder.toUri().toString());
        settings.setString("execution.checkpointing.externalized-checkpoint-retention", "RETAIN_ON_CANCELLATION");
        try (var files = Files.walk(folder)) {
            files.filter(file -> file.endsWith("_metadata"))
                .max(Comparator.comparing(file -> file.toFile().lastModified()))
                .ifPresent(file -> settings.setString("execution.state-recovery.path", file.toString()));
        }

        var source = KafkaSource.<String>builder()
            .setBootstrapServers(args[0])
            .setTopics("numbers")
            .setGroupId("count")
            .setValueOnlyDeserializer(new SimpleStringSchema())
            .build();
        var sink = KafkaSink.<String>builder()
            .setBootstrapServers(args[0])
            .setDeliveryGuarantee(DeliveryGuarantee.EXACTLY_ONCE)
            .setTransactionalIdPrefix("count")
            .setTransactionNamingStrategy(TransactionNamingStrategy.valueOf(System.getProperty("naming")))
            .setRecordSerializer(
                KafkaRecordSerializationSchema.<String>builder()
                    .setTopic("counts")
                    .setValueSerializationSchema(new SimpleStringSchema())
                    .build())
            .build();

        var job = StreamExecutionEnvironment.createLocalEnvironment(2, settings);
        job.fromSource(source, WatermarkStrategy.noWatermarks(), "numbers")
            .keyBy(number -> number.substring(number.length() - 1))
            .map(new Count())
            .sinkTo(sink);
        job.execute();
    }
}
