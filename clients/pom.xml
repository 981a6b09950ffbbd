<?xml version="1.0" encoding="UTF-8"?>
<!-- Builds the Java library and its Spring Boot starter together, and checks their style. It is not
     their parent, so each of them can be published on its own. -->
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>io.quorumq</groupId>
  <artifactId>quorumq-build</artifactId>
  <version>0</version>
  <packaging>pom</packaging>

  <modules>
    <module>java</module>
    <module>spring-boot</module>
  </modules>

  <properties>
    <maven.deploy.skip>true</maven.deploy.skip>
    <maven.install.skip>true</maven.install.skip>
    <project.build.sourceEncoding>UTF-8</project.build.sourceEncoding>
  </properties>

  <build>
    <directory>java/build/style</directory>
    <plugins>
      <plugin>
        <groupId>com.diffplug.spotless</groupId>
        <artifactId>spotless-maven-plugin</artifactId>
        <version>3.12.0</version>
        <configuration>
          <java>
            <includes>
              <include>java/src/**/*.java</include>
              <include>spring-boot/src/**/*.java</include>
              <include>examples/shop/shipping/src/**/*.java</include>
            </includes>
            <googleJavaFormat>
              <version>2.0.0</version>
            </googleJavaFormat>
          </java>
        </configuration>
      </plugin>
      <plugin>
        <artifactId>maven-checkstyle-plugin</artifactId>
        <version>3.6.0</version>
        <configuration>
          <configLocation>java/checkstyle.xml</configLocation>
          <sourceDirectories>
            <sourceDirectory>java/src</sourceDirectory>
            <sourceDirectory>spring-boot/src</sourceDirectory>
            <sourceDirectory>examples/shop/shipping/src</sourceDirectory>
          </sourceDirectories>
          <includeResources>false</includeResources>
          <includeTestResources>false</includeTestResources>
        </configuration>
        <dependencies>
          <dependency>
            <groupId>com.puppycrawl.tools</groupId>
            <artifactId>checkstyle</artifactId>
            <version>14.6.0</version>
          </dependency>
        </dependencies>
      </plugin>
    </plugins>
  </build>
</project>
