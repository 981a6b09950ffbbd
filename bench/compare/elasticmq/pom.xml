<!-- Lists the jars of ElasticMQ. install.py sets elasticmq.version. -->
<project>
  <modelVersion>4.0.0</modelVersion>
  <groupId>quorumq</groupId>
  <artifactId>bench-elasticmq</artifactId>
  <version>0</version>
  <dependencies>
    <dependency>
      <groupId>org.elasticmq</groupId>
      <artifactId>elasticmq-server_2.13</artifactId>
      <version>${elasticmq.version}</version>
    </dependency>
  </dependencies>
</project>
