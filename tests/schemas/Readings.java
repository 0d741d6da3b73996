// BOOTSTRAP TOPIC FILE: sends the file's lines in small batches, and prints those that were not stored.

import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Map;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.StringSerializer;

public class Readings {
    public static void main(String[] args) throws Exception {
        Map<String, Object> settings = Map.of("bootstrap.servers", args[0], "batch.size", 800);
        try (var producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer())) {
            for (var value : Files.readAllLines(Path.of(args[2]))) {
                producer.send(new ProducerRecord<>(args[1], value), (sent, error) -> {
                    if (error != null) {
                        System.out.println(value);
                    }
                });
            }
            producer.flush();
        }
    }
}
