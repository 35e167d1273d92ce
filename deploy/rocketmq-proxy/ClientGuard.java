import com.google.protobuf.GeneratedMessageV3;
import io.grpc.Metadata;
import io.netty.channel.ChannelHandlerContext;
import org.apache.rocketmq.auth.authentication.context.DefaultAuthenticationContext;
import org.apache.rocketmq.auth.authentication.exception.AuthenticationException;
import org.apache.rocketmq.auth.authentication.provider.DefaultAuthenticationProvider;
import org.apache.rocketmq.common.constant.GrpcConstants;
import org.apache.rocketmq.remoting.protocol.RemotingCommand;

/**
 * The {@code authenticationProvider} of rocketmq-proxy 5.5.0. It closes two ways in which a client with any valid key
 * could exceed its permissions. See docs/operate/secure-rocketmq.md.
 */
public class ClientGuard extends DefaultAuthenticationProvider {
    /** The proxy authorizes the user in this header, and sets it only if the client has not sent it. */
    @Override
    public DefaultAuthenticationContext newContext(Metadata headers, GeneratedMessageV3 request) {
        headers.removeAll(GrpcConstants.AUTHORIZATION_AK);
        return super.newContext(headers, request);
    }

    /** The remoting port cannot be turned off, and it forwards pops and lite pulls without authorizing them. */
    @Override
    public DefaultAuthenticationContext newContext(ChannelHandlerContext channel, RemotingCommand request) {
        throw new AuthenticationException("this proxy serves only gRPC; connect remoting clients to Corelane directly");
    }
}
