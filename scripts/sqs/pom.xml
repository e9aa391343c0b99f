<!-- The libraries of ElasticMQ, which emulates SQS, for `scripts/program elasticmq`. -->
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>inbox</groupId>
  <artifactId>elasticmq-for-tests</artifactId>
  <version>0</version>
  <dependencies>
    <dependency>
      <groupId>org.elasticmq</groupId>
      <artifactId>elasticmq-server_2.13</artifactId>
      <version>${server.version}</version>
    </dependency>
  </dependencies>
</project>
