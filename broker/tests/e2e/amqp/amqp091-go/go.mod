module amqp091-go-suite

go 1.21

require (
	github.com/rabbitmq/amqp091-go v1.17.0
	go.uber.org/goleak v1.3.0
)
