import jakarta.jms.*;

/** The exceptions that a user gets who may only read. These scenarios need SECURE=1. */
class Permissions extends JmsSuite {
    public void wrongPasswordIsASecurityException() {
        assertThrows(JMSSecurityException.class, () -> factory().createConnection(name, "wrong").start());
    }

    public void readerConsumesButNeitherSendsNorCreates() throws Exception {
        send(queue, "a");
        var reader = reader(JMSContext.AUTO_ACKNOWLEDGE);
        assertThrows(JMSSecurityRuntimeException.class, () -> reader.createProducer().send(queue, "denied"));
        assertThrows(JMSSecurityRuntimeException.class, () -> reader.createProducer().setDeliveryDelay(50).send(queue, "denied"));
        assertThrows(JMSSecurityRuntimeException.class, () -> reader.createConsumer(output));
        assertThrows(JMSSecurityRuntimeException.class, () -> reader.createSharedDurableConsumer(topic, name));
        expect(reader.createConsumer(queue), "a");
    }

    public void deniedSendRollsItsTransactionBack() throws Exception {
        send(queue, "a");
        var reader = reader(JMSContext.SESSION_TRANSACTED);
        var consumer = reader.createConsumer(queue);
        reader.createProducer().send(queue, receive(consumer));
        assertThrows(TransactionRolledBackRuntimeException.class, reader::commit);
        expectDelivery(consumer, "a", 2);
        reader.commit();
        expect(consumer);
    }

    private JMSContext reader(int mode) throws Exception {
        var password = System.getProperty("suite.reader.password");
        return closeLater(factory().createContext(System.getProperty("suite.reader.user"), password, mode));
    }
}
