// BOOTSTRAP TOPIC: like numbers_in_python.py.

import java.util.Map;
import java.util.Scanner;
import java.util.concurrent.CompletableFuture;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.StringSerializer;

public class Numbers {
    public static void main(String[] args) throws Exception {
        var closed = CompletableFuture.runAsync(() -> new Scanner(System.in).hasNext());
        Map<String, Object> settings = Map.of("bootstrap.servers", args[0]);
        try (var producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer())) {
            for (int number = 0; !closed.isDone(); number++) {
                var value = Integer.toString(number);
                producer.send(
                    new ProducerRecord<>(args[1], value),
                    (sent, error) -> System.out.println(value + " " + (error == null ? sent.offset() : error)));
                Thread.sleep(10);
            }
        }
    }
}
