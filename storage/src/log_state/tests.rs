use super::*;

#[test]
fn idle_log_uses_less_than_one_kib() {
    let heap = size_of::<Segment>() + "topic-of-usual-length-17".len() + size_of::<LogConfig>();
    let total = size_of::<LogCell>() + 16 + heap;
    assert!(total < 1024, "{total} bytes");
}
