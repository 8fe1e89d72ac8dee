<!-- The libraries of Caller.java. -->
<project>
  <modelVersion>4.0.0</modelVersion>
  <groupId>test.holdfast</groupId>
  <artifactId>caller</artifactId>
  <version>0</version>
  <dependencies>
    <dependency>
      <groupId>io.grpc</groupId>
      <artifactId>grpc-netty-shaded</artifactId>
      <version>1.86.0</version>
    </dependency>
  </dependencies>
</project>
