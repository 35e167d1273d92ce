import jakarta.jms.*;
import org.apache.qpid.jms.JmsConnectionFactory;

/** A JMS application in which only the connection factory depends on the broker. Its argument is an amqp:// URI. */
public class Orders {
    static final long TIMEOUT_MS = 30_000;

    public static void main(String[] args) throws JMSException {
        ConnectionFactory factory = new JmsConnectionFactory("guest", "guest", args[0]);
        try (JMSContext context = factory.createContext()) {
            context.setClientID("shop");
            select(context);
            transact(context);
            subscribe(context);
        }
    }

    /** A selector takes the matching messages of a queue, and leaves the others in place. */
    static void select(JMSContext context) throws JMSException {
        Queue orders = context.createQueue("orders");
        context.createProducer().setProperty("total", 20).send(orders, "order 7");
        context.createProducer().setProperty("total", 900).send(orders, "order 8");
        try (JMSConsumer large = context.createConsumer(orders, "total > 100")) {
            System.out.println("selected: " + large.receiveBody(String.class, TIMEOUT_MS));
        }
        try (QueueBrowser browser = context.createBrowser(orders)) {
            for (var messages = browser.getEnumeration(); messages.hasMoreElements(); ) {
                System.out.println("still queued: " + ((TextMessage) messages.nextElement()).getText());
            }
        }
    }

    /** A rollback discards the invoice and returns the order. A commit stores the invoice and removes the order. */
    static void transact(JMSContext parent) throws JMSException {
        try (JMSContext context = parent.createContext(JMSContext.SESSION_TRANSACTED)) {
            JMSConsumer orders = context.createConsumer(context.createQueue("orders"));
            Queue invoices = context.createQueue("invoices");
            context.createProducer().send(invoices, "draft for " + orders.receiveBody(String.class, TIMEOUT_MS));
            context.rollback();

            TextMessage order = (TextMessage) orders.receive(TIMEOUT_MS);
            context.createProducer().send(invoices, "invoice for " + order.getText());
            context.commit();
            System.out.println("committed on delivery " + order.getIntProperty("JMSXDeliveryCount") + ": " + order.getText());
        }
    }

    /** A durable subscription collects messages while it has no consumer. */
    static void subscribe(JMSContext context) {
        Topic events = context.createTopic("events");
        context.createDurableConsumer(events, "audit").close();
        context.createProducer().send(events, "order 7 is billed");
        context.createProducer().setDeliveryDelay(1_000).send(events, "order 7 is due");
        try (JMSConsumer audit = context.createDurableConsumer(events, "audit")) {
            System.out.println("kept for the subscriber: " + audit.receiveBody(String.class, TIMEOUT_MS));
            System.out.println("after a delay: " + audit.receiveBody(String.class, TIMEOUT_MS));
        }
        context.unsubscribe("audit");
    }
}
