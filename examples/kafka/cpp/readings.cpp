// Sends each line of standard input as a record through the Kafka gateway, and prints each acknowledgement.
//
//     sudo apt install g++ librdkafka-dev
//     g++ -std=c++17 -o readings readings.cpp -lrdkafka++
//     zbroker topic create readings
//     echo 21.5 | ./readings localhost:9092 readings oven-1
//
// In a cluster, list all gateways, separated by commas. Further arguments set librdkafka's properties, such as
// sasl.username=robot7. See docs/guides/kafka.md for the timeouts, and for a cluster with keys.

#include <librdkafka/rdkafkacpp.h>

#include <atomic>
#include <iostream>
#include <memory>
#include <stdexcept>
#include <string>
#include <thread>

// produce() only queues a record. This callback learns whether the cluster has stored it.
struct Deliveries : RdKafka::DeliveryReportCb {
    std::atomic<int> failed{0};

    void dr_cb(RdKafka::Message& message) override {
        if (message.err() != RdKafka::ERR_NO_ERROR) {
            failed++;
            std::cerr << "not acknowledged: " << message.errstr() << std::endl;
            return;
        }
        std::cout << "partition " << message.partition() << ", offset " << message.offset() << std::endl;
    }
};

void set(RdKafka::Conf& conf, const std::string& name, const std::string& value) {
    std::string error;
    if (conf.set(name, value, error) != RdKafka::Conf::CONF_OK) {
        throw std::runtime_error(error);
    }
}

std::unique_ptr<RdKafka::Producer> connect(int argc, char** argv, Deliveries& deliveries) {
    std::unique_ptr<RdKafka::Conf> conf(RdKafka::Conf::create(RdKafka::Conf::CONF_GLOBAL));
    set(*conf, "bootstrap.servers", argv[1]);
    // Retries then neither duplicate nor reorder records.
    set(*conf, "enable.idempotence", "true");
    // A pulled cable closes no connection, so only these timeouts detect it. The defaults are 60 s and 30 s.
    set(*conf, "socket.timeout.ms", "5000");
    set(*conf, "socket.connection.setup.timeout.ms", "3000");

    for (int index = 4; index < argc; index++) {
        const std::string property = argv[index];
        const auto equals = property.find('=');
        if (equals == std::string::npos) {
            throw std::runtime_error("expected PROPERTY=VALUE, not " + property);
        }
        set(*conf, property.substr(0, equals), property.substr(equals + 1));
    }

    std::string error;
    if (conf->set("dr_cb", &deliveries, error) != RdKafka::Conf::CONF_OK) {
        throw std::runtime_error(error);
    }
    std::unique_ptr<RdKafka::Producer> producer(RdKafka::Producer::create(conf.get(), error));
    if (!producer) {
        throw std::runtime_error(error);
    }
    return producer;
}

RdKafka::ErrorCode send(RdKafka::Producer& producer, const std::string& topic, const std::string& key,
                        std::string& value) {
    while (true) {
        const auto error = producer.produce(topic, RdKafka::Topic::PARTITION_UA, RdKafka::Producer::RK_MSG_COPY,
                                            value.data(), value.size(), key.data(), key.size(), 0, nullptr);
        if (error != RdKafka::ERR__QUEUE_FULL) {
            return error;
        }
        producer.poll(100);
    }
}

int main(int argc, char** argv) try {
    if (argc < 4) {
        std::cerr << "usage: readings GATEWAYS TOPIC KEY [PROPERTY=VALUE ...]" << std::endl;
        return 2;
    }
    Deliveries deliveries;
    const auto producer = connect(argc, argv, deliveries);

    // Callbacks run only within poll(), and the main thread may wait long for its next line.
    std::atomic<bool> reading{true};
    std::thread poller([&] {
        while (reading) {
            producer->poll(100);
        }
    });
    for (std::string line; std::getline(std::cin, line);) {
        const auto error = send(*producer, argv[2], argv[3], line);
        if (error != RdKafka::ERR_NO_ERROR) {
            deliveries.failed++;
            std::cerr << "not sent: " << RdKafka::err2str(error) << std::endl;
        }
    }
    reading = false;
    poller.join();

    // Each record is acknowledged, or fails after message.timeout.ms, so this wait ends.
    producer->flush(-1);
    return deliveries.failed == 0 ? 0 : 1;
} catch (const std::runtime_error& error) {
    std::cerr << error.what() << std::endl;
    return 2;
}
