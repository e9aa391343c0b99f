import java.time.Duration;
import java.util.*;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.*;

/** Writes CloudEvents to a compacted topic of three partitions, in transactions. Arguments: the address and the topic. */
class Balances {
    static String topic;
    static Producer<String, String> producer;

    public static void main(String[] arguments) throws Exception {
        topic = arguments[1];
        producer = new KafkaProducer<>(
            Map.of("bootstrap.servers", arguments[0], "transactional.id", topic, "compression.type", "gzip"),
            new StringSerializer(), new StringSerializer());
        producer.initTransactions();
        commit(0, 100, "1");
        commit(20, 60, "10");
        commit(90, 100, null);
        // Kafka compacts only closed segments, and a write closes the old one.
        int tries = 0;
        do {
            if (++tries > 120) throw new IllegalStateException("the topic was not compacted");
            Thread.sleep(500);
            abort();
        } while (count(arguments[0]) > 100);
        commit(100, 150, "100");
        abort();
        producer.close();
    }

    static void commit(int from, int to, String cents) {
        send(from, to, cents);
        producer.commitTransaction();
    }

    static void abort() {
        send(0, 30, "1000000");
        producer.abortTransaction();
    }

    static void send(int from, int to, String cents) {
        producer.beginTransaction();
        for (int account = from; account < to; account++) {
            var record = new ProducerRecord<>(topic, "account-" + account, cents);
            record.headers().add("ce_source", "/bank".getBytes()).add("ce_id", (account + "=" + cents).getBytes());
            producer.send(record);
        }
        producer.flush();
    }

    /** Returns the number of committed messages that are left. */
    static int count(String address) {
        try (var consumer = new KafkaConsumer<>(
                Map.of("bootstrap.servers", address, "isolation.level", "read_committed", "fetch.max.wait.ms", "20"),
                new StringDeserializer(), new StringDeserializer())) {
            var partitions = List.of(0, 1, 2).stream().map(number -> new TopicPartition(topic, number)).toList();
            consumer.assign(partitions);
            consumer.seekToBeginning(partitions);
            var ends = consumer.endOffsets(partitions);
            int count = 0;
            while (partitions.stream().anyMatch(partition -> consumer.position(partition) < ends.get(partition))) {
                count += consumer.poll(Duration.ofMillis(100)).count();
            }
            return count;
        }
    }
}
