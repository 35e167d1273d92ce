//! The part of a fixture that needs cluster version 28: protection, old passwords, deleted users and atomic commits.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::path::Path;

use testkit::Cli;
use testkit::records::TIMEOUT;

/// A commit stages the messages beyond 256 KiB in a log of their own.
const STAGED_BYTES: usize = 300_000;

pub(super) fn write(cli: &Cli, stomp_port: u16, scratch: &Path) {
    let file = scratch.join("password");
    for (command, password) in [
        ("user create gone", "gone"),
        ("user create shop", "first"),
        ("user password shop --keep-old", "second"),
    ] {
        fs::write(&file, password).unwrap();
        cli.ok(&format!("{command} --password-file {}", file.display()));
    }
    fs::remove_file(file).unwrap();
    for line in [
        "user delete gone",
        "queue create ledger",
        "queue create invoices",
        "user grant shop read,write,manage --all",
        "topic create vault -p 1",
        "queue create auditors --topic vault",
        "queue protect auditors",
        "queue protect ledger",
        "topic protect payments",
    ] {
        cli.ok(line);
    }
    commit(stomp_port, &[("ledger", "debit"), ("invoices", "small")]);
    commit(stomp_port, &[("ledger", "credit"), ("invoices", &"x".repeat(STAGED_BYTES))]);
}

/// Sends each body to its queue, in one transaction.
fn commit(port: u16, messages: &[(&str, &str)]) {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    write!(stream, "CONNECT\naccept-version:1.2\nhost:/\nlogin:shop\npasscode:first\n\n\0").unwrap();
    write!(stream, "BEGIN\ntransaction:t\n\n\0").unwrap();
    for (queue, body) in messages {
        write!(stream, "SEND\ndestination:/amq/queue/{queue}\ntransaction:t\n\n{body}\0").unwrap();
    }
    write!(stream, "COMMIT\ntransaction:t\nreceipt:1\n\n\0").unwrap();
    let response = BufReader::new(stream).split(0).nth(1).expect("the login succeeds").unwrap();
    assert!(response.trim_ascii_start().starts_with(b"RECEIPT"), "{}", response.escape_ascii());
}

pub(super) fn check(cli: &Cli) {
    assert_eq!(cli.json("user describe shop")["has_old_password"], true);
    assert!(!cli.ok("user list").contains("gone"));
    for line in ["topic delete payments -y", "topic delete vault --force -y", "queue purge ledger -y"] {
        let error = cli.fails(line);
        assert!(error.contains("protect"), "{line}: {error}");
    }
    let take = |queue: &str| cli.ok(&format!("queue get {queue} -n 9 --raw")).replace('\n', "");
    assert_eq!(take("ledger"), "debitcredit");
    assert!(take("invoices") == format!("small{}", "x".repeat(STAGED_BYTES)));
}
