#!/bin/sh
# Starts the conformance adapter. The Makefile installs this script as build/adapter.
#
# With few cores, the optimizing compiler and a concurrent collector take more time from the nodes
# than they save. Netty must allocate direct memory where the JVM counts it, for bench.memory.
build=$(dirname "$0")
exec java -XX:TieredStopAtLevel=1 -XX:+UseSerialGC -Xms256m -XX:-UsePerfData \
  --enable-native-access=ALL-UNNAMED \
  -Dio.grpc.netty.shaded.io.netty.maxDirectMemory=0 \
  -Dorg.slf4j.simpleLogger.defaultLogLevel=warn \
  @"$build/arguments" io.quorumq.adapter.Adapter
