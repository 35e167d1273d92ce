<!-- Sends the proxy's warnings to standard error, instead of to the log files of a whole RocketMQ installation. -->
<configuration>
  <appender name="console" class="ch.qos.logback.core.ConsoleAppender">
    <target>System.err</target>
    <encoder><pattern>%d{ISO8601} %p %c: %m%n</pattern></encoder>
  </appender>
  <!-- The consumer of the proxies' heartbeats warns once per second until its own first heartbeat. -->
  <logger name="org.apache.rocketmq.client.impl.consumer" level="ERROR"/>
  <root level="${PROXY_LOG_LEVEL:-WARN}"><appender-ref ref="console"/></root>
</configuration>
