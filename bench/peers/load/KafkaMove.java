// Moves a topic to the brokers 2, 3 and 4 once a line arrives on standard input, without a throttle.
// Arguments: servers, partitions, topic.

import java.util.*;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.common.TopicPartition;

public class KafkaMove {
    public static void main(String[] args) throws Exception {
        var moves = new HashMap<TopicPartition, Optional<NewPartitionReassignment>>();
        for (int number = 0; number < Integer.parseInt(args[1]); number++) {
            var brokers = List.of(2 + number % 3, 2 + (number + 1) % 3, 2 + (number + 2) % 3);
            moves.put(new TopicPartition(args[2], number), Optional.of(new NewPartitionReassignment(brokers)));
        }
        try (Admin admin = Admin.create(Map.<String, Object>of("bootstrap.servers", args[0]))) {
            admin.describeCluster().nodes().get();
            System.out.println("ready");
            System.in.read();
            admin.alterPartitionReassignments(moves).all().get();
            System.out.println("{}");
        }
    }
}
