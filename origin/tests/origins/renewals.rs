//! Passing errors of the services that issue credentials.

use crate::{
    fixture::{head, key},
    profiles::{Account, KEYS, ROLE},
    scripted::{assumed, failure, reply},
};
use quarry_origin::FailureKind;
use quarry_origin_emulators::{REJECTIONS, SERVER_ERRORS};
use std::time::Duration;

fn sts_failure(status: u16, code: &str) -> String {
    reply(status, "", &format!("<ErrorResponse><Error><Code>{code}</Code></Error></ErrorResponse>"))
}

fn role_over_keys() -> String {
    format!("{ROLE}\nsource_profile = default\n{KEYS}")
}

#[tokio::test]
async fn without_credentials_a_passing_error_of_their_source_is_an_outage_with_its_code() {
    let account = Account::new().await;
    let web = format!("{ROLE}\nweb_identity_token_file = {}", account.file("token", "token"));
    let container = [("AWS_CONTAINER_CREDENTIALS_FULL_URI", &*account.service.url)];
    // The last one uses the instance's role.
    for (profile, more) in [(&*role_over_keys(), &[][..]), (&*web, &[]), ("", &container), ("", &[])] {
        for &(status, code) in REJECTIONS.iter().chain(SERVER_ERRORS).chain(&[(403, "AccessDenied")]) {
            account.service.set_replies(&[sts_failure(status, code)]);
            let error = account.open(profile, more).head(&key("key")).await.unwrap_err();
            let kind = if code == "AccessDenied" { FailureKind::Denied } else { FailureKind::Unavailable };
            assert!(error.kind == kind && error.why.contains(code), "{profile}: {error:?}");
        }
    }
}

#[tokio::test]
async fn the_old_credentials_serve_until_a_renewal_succeeds() {
    let account = Account::new().await;
    // Renewals begin two minutes before the expiry.
    account.service.set_replies(&[assumed("AssumeRole", "OLD", 119)]);
    let origin = account.open(&role_over_keys(), &[]);
    head(&*origin, "key").await;

    let failures = REJECTIONS.iter().chain(SERVER_ERRORS).map(|&(status, code)| (sts_failure(status, code), "OLD"));
    for (answer, used) in failures.chain([(String::new(), "OLD"), (assumed("AssumeRole", "NEW", 3600), "NEW")]) {
        account.service.set_replies(&[answer]);
        assert_eq!(head(&*origin, "key").await, None);
        assert!(account.store.requests().pop().unwrap().contains(&format!("Credential={used}")));
        assert!(!account.service.requests().is_empty());

        // Skip the pause between renewals.
        tokio::time::pause();
        tokio::time::advance(Duration::from_secs(11)).await;
        tokio::time::resume();
    }
}

#[tokio::test]
async fn a_token_that_ends_before_its_stated_expiry_is_renewed() {
    let account = Account::new().await;
    account.service.set_replies(&["OLD", "NEW"].map(|id| assumed("AssumeRole", id, 3600)));
    account.store.set_replies(&[failure(400, "ExpiredToken"), failure(404, "NoSuchKey")]);
    assert_eq!(head(&*account.open(&role_over_keys(), &[]), "key").await, None);
    assert!(account.store.requests()[1].contains("Credential=NEW"));
}
