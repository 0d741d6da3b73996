<!-- Flink, to run in one process, with its connector for Kafka. -->
<project>
  <modelVersion>4.0.0</modelVersion>
  <groupId>zbroker</groupId>
  <artifactId>flink-test</artifactId>
  <version>1</version>
  <packaging>pom</packaging>
  <properties><flink>2.1.1</flink></properties>
  <dependencies>
    <dependency><groupId>org.apache.flink</groupId><artifactId>flink-clients</artifactId><version>${flink}</version></dependency>
    <dependency><groupId>org.apache.flink</groupId><artifactId>flink-connector-base</artifactId><version>${flink}</version></dependency>
    <dependency><groupId>org.apache.flink</groupId><artifactId>flink-connector-kafka</artifactId><version>4.0.1-2.0</version></dependency>
    <dependency><groupId>org.slf4j</groupId><artifactId>slf4j-simple</artifactId><version>1.7.36</version></dependency>
  </dependencies>
</project>
