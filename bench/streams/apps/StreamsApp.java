// Kafka Streams, exactly once, with Jackson, and RocksDB with a changelog. The variant "defaults" changes nothing else.
// For rates, it sends larger batches and commits every second, so that its cache saves most writes to the state.

import com.fasterxml.jackson.databind.ObjectMapper;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.nio.ByteBuffer;
import java.time.Duration;
import java.util.Properties;
import org.apache.kafka.common.serialization.*;
import org.apache.kafka.streams.*;
import org.apache.kafka.streams.kstream.*;

public class StreamsApp {
    public record Order(long id, String user, long amount, String note) {}
    public record Paid(long id, long cents, String note) {}
    public record Sums(long n, long total) {}
    public record Closed(long n, long total, long start, long end) {}

    static final Duration WINDOW = Duration.ofMillis(100_000);
    static final Serde<Sums> SUMS = Serdes.serdeFrom(
        (topic, sums) -> sums == null ? null : ByteBuffer.allocate(16).putLong(sums.n).putLong(sums.total).array(),
        (topic, data) -> data == null ? null
            : new Sums(ByteBuffer.wrap(data).getLong(0), ByteBuffer.wrap(data).getLong(8)));

    static <T> Serde<T> json(Class<T> type) {
        var mapper = new ObjectMapper();
        return Serdes.serdeFrom((topic, value) -> {
            try { return mapper.writeValueAsBytes(value); } catch (IOException e) { throw new UncheckedIOException(e); }
        }, (topic, data) -> {
            try { return mapper.readValue(data, type); } catch (IOException e) { throw new UncheckedIOException(e); }
        });
    }

    public static void main(String[] args) {
        String job = args[0], variant = args[1], servers = args[2], source = args[3], name = args[4], folder = args[5];
        var settings = new Properties();
        settings.put("application.id", name);
        settings.put("bootstrap.servers", servers);
        settings.put("state.dir", folder);
        settings.put("processing.guarantee", "exactly_once_v2");
        if (!variant.equals("defaults")) {
            settings.put("commit.interval.ms", 1000);
            settings.put("producer.batch.size", 256 << 10);
        }
        var builder = new StreamsBuilder();
        var orders = builder.stream(source, Consumed.with(Serdes.String(), json(Order.class)));
        if (job.equals("filter")) {
            orders.filter((key, order) -> order.amount > 0)
                .mapValues(order -> new Paid(order.id, order.amount * 100, order.note))
                .to(name, Produced.with(Serdes.String(), json(Paid.class)));
        } else {
            orders.groupByKey()
                .windowedBy(TimeWindows.ofSizeWithNoGrace(WINDOW))
                .aggregate(() -> new Sums(0, 0), (key, order, sums) -> new Sums(sums.n + 1, sums.total + order.amount),
                    Materialized.with(Serdes.String(), SUMS))
                .suppress(Suppressed.untilWindowCloses(Suppressed.BufferConfig.unbounded()))
                .toStream()
                .map((key, sums) -> KeyValue.pair(
                    key.key(), new Closed(sums.n, sums.total, key.window().start(), key.window().end())))
                .to(name, Produced.with(Serdes.String(), json(Closed.class)));
        }
        new KafkaStreams(builder.build(), settings).start();
    }
}
