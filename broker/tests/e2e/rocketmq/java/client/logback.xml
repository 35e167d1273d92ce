<!-- Keeps rocketmq-client 4.9 from logging every closed connection. -->
<configuration><root level="OFF"/></configuration>
