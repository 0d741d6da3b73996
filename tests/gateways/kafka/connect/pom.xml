<!-- Connect with its connectors for files, and MirrorMaker 2. It is of the 3.x line, so that an older Java client is tested too. -->
<project>
  <modelVersion>4.0.0</modelVersion>
  <groupId>zbroker</groupId>
  <artifactId>connect-test</artifactId>
  <version>1</version>
  <packaging>pom</packaging>
  <properties><kafka>3.9.1</kafka></properties>
  <dependencies>
    <dependency><groupId>org.apache.kafka</groupId><artifactId>connect-runtime</artifactId><version>${kafka}</version></dependency>
    <dependency><groupId>org.apache.kafka</groupId><artifactId>connect-file</artifactId><version>${kafka}</version></dependency>
    <dependency><groupId>org.apache.kafka</groupId><artifactId>connect-mirror</artifactId><version>${kafka}</version></dependency>
  </dependencies>
</project>
