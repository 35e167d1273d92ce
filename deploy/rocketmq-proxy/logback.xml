<!-- Sends the proxy's warnings to standard error, instead of to the log files of a whole RocketMQ installation. -->
<configuration>
  <appender name="console" class="ch.qos.logback.core.ConsoleAppender">
    <target>System.err</target>
    <!-- The signature of a refused request can be valid, for example before a new key arrives, and can be replayed. -->
    <encoder><pattern>%d{ISO8601} %p %c: %replace(%m){'Signature = \S+', 'Signature = [hidden]'}%n</pattern></encoder>
  </appender>
  <!-- The consumer of the proxies' heartbeats warns once per second until its own first heartbeat. -->
  <logger name="org.apache.rocketmq.client.impl.consumer" level="ERROR"/>
  <!-- Refused requests are logged at this level, and accepted ones at DEBUG. -->
  <logger name="RocketmqAuthAudit" level="INFO"/>
  <root level="${PROXY_LOG_LEVEL:-WARN}"><appender-ref ref="console"/></root>
</configuration>
