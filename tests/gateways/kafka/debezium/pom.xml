<!-- `mvn -q dependency:copy-dependencies` puts Kafka Connect and Debezium for PostgreSQL into target/dependency. -->
<project>
  <modelVersion>4.0.0</modelVersion>
  <groupId>zbroker</groupId>
  <artifactId>kafka-debezium</artifactId>
  <version>1</version>
  <packaging>pom</packaging>
  <properties><kafka>4.4.0</kafka></properties>
  <dependencies>
    <dependency><groupId>org.apache.kafka</groupId><artifactId>connect-runtime</artifactId><version>${kafka}</version></dependency>
    <dependency><groupId>io.debezium</groupId><artifactId>debezium-connector-postgres</artifactId><version>3.7.1.Final</version></dependency>
    <dependency><groupId>org.slf4j</groupId><artifactId>slf4j-simple</artifactId><version>1.7.36</version></dependency>
  </dependencies>
</project>
