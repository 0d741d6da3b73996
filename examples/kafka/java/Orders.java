// Writes three orders with Kafka's producer, and reads them in a group. Nothing here knows of zbroker.
//
//     zbroker topic create orders --partitions 4
//     mvn -q dependency:copy-dependencies
//     java -cp 'target/dependency/*' Orders.java localhost:9092 [SETTING=VALUE ...]

import java.time.Duration;
import java.util.List;
import java.util.Properties;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

public class Orders {
    public static void main(String[] args) throws Exception {
        var settings = new Properties();
        settings.put("bootstrap.servers", args[0]);
        settings.put("group.id", "invoices");
        settings.put("auto.offset.reset", "earliest");
        for (var setting : List.of(args).subList(1, args.length)) {
            var parts = setting.split("=", 2);
            settings.put(parts[0], parts[1]);
        }

        var orders = List.of("bolts", "nuts", "washers");
        try (var producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer())) {
            for (var order : orders) {
                producer.send(new ProducerRecord<>("orders", "store-7", order)).get();
            }
        }

        try (var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer())) {
            consumer.subscribe(List.of("orders"));
            for (int read = 0; read < orders.size(); ) {
                for (var record : consumer.poll(Duration.ofSeconds(1))) {
                    System.out.println(record.offset() + " " + record.key() + " " + record.value());
                    read++;
                }
            }
            consumer.commitSync();
        }
    }
}
