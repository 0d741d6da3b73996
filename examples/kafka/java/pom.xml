<!-- `mvn -q dependency:copy-dependencies` puts Kafka's clients, Streams and tools into target/dependency. -->
<project>
  <modelVersion>4.0.0</modelVersion>
  <groupId>zbroker</groupId>
  <artifactId>kafka-examples</artifactId>
  <version>1</version>
  <packaging>pom</packaging>
  <properties><kafka>4.4.0</kafka></properties>
  <dependencies>
    <dependency><groupId>org.apache.kafka</groupId><artifactId>kafka-clients</artifactId><version>${kafka}</version></dependency>
    <dependency><groupId>org.apache.kafka</groupId><artifactId>kafka-streams</artifactId><version>${kafka}</version></dependency>
    <dependency><groupId>org.apache.kafka</groupId><artifactId>kafka-tools</artifactId><version>${kafka}</version></dependency>
  </dependencies>
</project>
