module rocketmq-go-suite

go 1.25.0

require github.com/apache/rocketmq-client-go/v2 v2.1.2
