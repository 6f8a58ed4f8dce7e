<?xml version="1.0" encoding="UTF-8"?>
<!-- This describes the jar of `make dist-clients`, which also sets the version. -->
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>holdfast</groupId>
  <artifactId>holdfast-locks</artifactId>
  <version>0.0.0</version>
  <description>A client for the Holdfast lock service, with leases and fencing tokens</description>
  <licenses>
    <license>
      <name>Apache-2.0</name>
      <url>https://www.apache.org/licenses/LICENSE-2.0.txt</url>
    </license>
  </licenses>
</project>
