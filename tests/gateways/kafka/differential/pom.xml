<!-- Kafka's broker, to be compared with the gateway. -->
<project>
  <modelVersion>4.0.0</modelVersion>
  <groupId>zbroker</groupId>
  <artifactId>real-kafka</artifactId>
  <version>1</version>
  <packaging>pom</packaging>
  <properties><kafka>4.4.0</kafka></properties>
  <dependencies>
    <dependency><groupId>org.apache.kafka</groupId><artifactId>kafka_2.13</artifactId><version>${kafka}</version></dependency>
  </dependencies>
</project>
