//! The codes of the supported requests, named as in RocketMQ's `RequestCode`.

macro_rules! request_codes {
    ($($name:ident = $code:literal,)*) => {
        $(
            #[doc = concat!("Request code ", $code, ", which `docs/reference/rocketmq.md` describes.")]
            pub const $name: i32 = $code;
        )*

        /// Returns the name of a request code, or `None` if it is not supported.
        pub fn name(code: i32) -> Option<&'static str> {
            match code {
                $($name => Some(stringify!($name)),)*
                _ => None,
            }
        }
    };
}

request_codes! {
    SEND_MESSAGE = 10,
    PULL_MESSAGE = 11,
    QUERY_MESSAGE = 12,
    QUERY_CONSUMER_OFFSET = 14,
    UPDATE_CONSUMER_OFFSET = 15,
    UPDATE_AND_CREATE_TOPIC = 17,
    UPDATE_AND_CREATE_TOPIC_LIST = 18,
    GET_ALL_TOPIC_CONFIG = 21,
    GET_BROKER_RUNTIME_INFO = 28,
    SEARCH_OFFSET_BY_TIMESTAMP = 29,
    GET_MAX_OFFSET = 30,
    GET_MIN_OFFSET = 31,
    GET_EARLIEST_MSG_STORETIME = 32,
    VIEW_MESSAGE_BY_ID = 33,
    HEART_BEAT = 34,
    UNREGISTER_CLIENT = 35,
    CONSUMER_SEND_MSG_BACK = 36,
    END_TRANSACTION = 37,
    GET_CONSUMER_LIST_BY_GROUP = 38,
    CHECK_TRANSACTION_STATE = 39,
    NOTIFY_CONSUMER_IDS_CHANGED = 40,
    LOCK_BATCH_MQ = 41,
    UNLOCK_BATCH_MQ = 42,
    CHECK_CLIENT_CONFIG = 46,
    PUT_KV_CONFIG = 100,
    GET_KV_CONFIG = 101,
    DELETE_KV_CONFIG = 102,
    GET_ROUTEINFO_BY_TOPIC = 105,
    GET_BROKER_CLUSTER_INFO = 106,
    UPDATE_AND_CREATE_SUBSCRIPTIONGROUP = 200,
    GET_ALL_SUBSCRIPTIONGROUP_CONFIG = 201,
    GET_TOPIC_STATS_INFO = 202,
    GET_CONSUMER_CONNECTION_LIST = 203,
    GET_ALL_TOPIC_LIST_FROM_NAMESERVER = 206,
    DELETE_SUBSCRIPTIONGROUP = 207,
    GET_CONSUME_STATS = 208,
    DELETE_TOPIC_IN_BROKER = 215,
    DELETE_TOPIC_IN_NAMESRV = 216,
    INVOKE_BROKER_TO_RESET_OFFSET = 222,
    GET_TOPICS_BY_CLUSTER = 224,
    UPDATE_AND_CREATE_SUBSCRIPTIONGROUP_LIST = 225,
    QUERY_TOPIC_CONSUME_BY_WHO = 300,
    SEND_MESSAGE_V2 = 310,
    SEND_BATCH_MESSAGE = 320,
    SEND_REPLY_MESSAGE = 324,
    SEND_REPLY_MESSAGE_V2 = 325,
    PUSH_REPLY_MESSAGE_TO_CLIENT = 326,
    GET_TOPIC_CONFIG = 351,
    GET_SUBSCRIPTIONGROUP_CONFIG = 352,
    LITE_PULL_MESSAGE = 361,
    RECALL_MESSAGE = 370,
    QUERY_ASSIGNMENT = 400,
    SET_MESSAGE_REQUEST_MODE = 401,
    AUTH_GET_USER = 3_004,
    AUTH_GET_ACL = 3_009,
    POP_MESSAGE = 200_050,
    ACK_MESSAGE = 200_051,
    CHANGE_MESSAGE_INVISIBLETIME = 200_053,
    BATCH_ACK_MESSAGE = 200_151,
}

/// Returns the feature that an unsupported request belongs to, if users are likely to try it.
pub fn unsupported_feature(code: i32) -> Option<&'static str> {
    Some(match code {
        25 | 26 | 318 | 319 => "access to the server's configuration",
        50..=54 | 3_001..=3_010 => "the administration of users and ACLs with RocketMQ's tools",
        204 => "listing the connections of producers",
        223 | 307 | 309 => "calling a consumer through the broker",
        200_052 => "peeking at messages",
        200_054 | 200_055 => "notifying POP consumers",
        200_070..=200_079 => "the use of lite topics",
        _ => return None,
    })
}
