#!/bin/sh
# The Makefile installs this script as build/run. Without the optimizing compiler, the JVM starts
# sooner on a small machine.
exec java -XX:TieredStopAtLevel=1 --enable-native-access=ALL-UNNAMED -jar "$(dirname "$0")/shipping.jar" "$@"
