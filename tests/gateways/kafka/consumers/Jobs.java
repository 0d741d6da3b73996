// A share consumer that does with each record what its value says, and prints the value and the delivery count.
// Arguments: bootstrap.servers, and the name of both the group and the topic.

import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.consumer.AcknowledgeType;
import org.apache.kafka.clients.consumer.KafkaShareConsumer;
import org.apache.kafka.common.KafkaException;
import org.apache.kafka.common.serialization.StringDeserializer;

public class Jobs {
    public static void main(String[] args) throws Exception {
        Map<String, Object> settings =
                Map.of("bootstrap.servers", args[0], "group.id", args[1], "share.acknowledgement.mode", "explicit");
        var started = new HashMap<String, Long>();
        try (var consumer = new KafkaShareConsumer<>(settings, new StringDeserializer(), new StringDeserializer())) {
            consumer.subscribe(List.of(args[1]));
            while (true) {
                for (var record : consumer.poll(Duration.ofMillis(200))) {
                    var delivery = record.value() + " " + record.deliveryCount().get();
                    if (started.putIfAbsent(delivery, System.nanoTime()) == null) {
                        System.out.println(delivery);
                    }
                    var millis = (System.nanoTime() - started.get(delivery)) / 1_000_000;
                    switch (record.value()) {
                        case "release" -> consumer.acknowledge(record, AcknowledgeType.RELEASE);
                        case "reject" -> consumer.acknowledge(record, AcknowledgeType.REJECT);
                        case "renew" -> {
                            Thread.sleep(200);
                            var isDone = millis > 2 * consumer.acquisitionLockTimeoutMs().get();
                            consumer.acknowledge(record, isDone ? AcknowledgeType.ACCEPT : AcknowledgeType.RENEW);
                        }
                        case "close" -> {
                            return;
                        }
                        case "die" -> Runtime.getRuntime().halt(1);
                        default -> consumer.acknowledge(record, AcknowledgeType.ACCEPT);
                    }
                }
                consumer.commitSync().values().forEach(error -> error.ifPresent(each -> System.err.println(each)));
            }
        } catch (KafkaException error) {
            System.out.println(error);
        }
    }
}
