// BOOTSTRAP TOPIC: sends the lines of standard input in small batches, and prints each line after its outcome.

import java.util.Map;
import java.util.Scanner;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.StringSerializer;

public class Readings {
    public static void main(String[] args) throws Exception {
        Map<String, Object> settings = Map.of("bootstrap.servers", args[0], "batch.size", 800);
        var lines = new Scanner(System.in);
        try (var producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer())) {
            while (lines.hasNextLine()) {
                var value = lines.nextLine();
                producer.send(
                    new ProducerRecord<>(args[1], value),
                    (sent, error) -> System.out.println((error == null ? "stored " : "failed ") + value));
            }
            producer.flush();
        }
    }
}
