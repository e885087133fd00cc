use super::*;

const URL: &str = "https://git.example/acme/web.git";

fn gitea() -> ConnectOptions {
    ConnectOptions {
        kind: Some(GitHostKind::Gitea),
        ..ConnectOptions::default()
    }
}

/// The secrets for the API, for fetching and for the webhook.
fn secrets(spec: &RepositorySpec) -> [String; 3] {
    let (api, webhook) = (spec.host_secret().cloned(), spec.webhook_secret.clone());
    [api, spec.fetch_secret(), webhook].map(|named| named.unwrap().secret.to_string())
}

#[test]
fn the_name_comes_from_the_url() {
    for (url, name) in [
        (URL, "web"),
        ("git@git.example:acme/My_Site.v2.git/", "my-site-v2"),
        ("https://git.example/o/p/_git/Our%20Shop", "our-shop"),
        ("https://git.example/acme/3d", "repository-3d"),
    ] {
        assert_eq!(default_name(url), name);
    }
}

#[test]
fn a_new_repository_gets_statuses_and_a_slow_poll_but_no_pull_requests() {
    let fresh = new_repository("shop", "web", URL).unwrap();
    let spec = gitea().configure(fresh, true).unwrap();
    let expected = ["web-git-token", "web-git-token", "web-git-webhook"];
    assert_eq!(secrets(&spec), expected);
    assert!(spec.statuses.is_some() && !spec.pull_requests && spec.tags.is_empty());
    assert_eq!(spec.poll, Some(SLOW_POLL));
    let again = ConnectOptions::default().configure(spec.clone(), false);
    assert_eq!(again.unwrap(), spec);
}

#[test]
fn an_existing_repository_keeps_its_settings_and_secrets() {
    let document = format!(
        "apiVersion: oast/v1\nkind: Repository\nname: web\nspec: {{ team: shop, url: '{URL}', poll: 1m, branches: [main], credentials: {{ secret: git }}, webhookSecret: {{ secret: hook }} }}"
    );
    let before = parse_repository_spec(&document).unwrap();
    let spec = gitea().configure(before.clone(), true).unwrap();
    assert_eq!(secrets(&spec), ["web-git-token", "git", "hook"]);
    assert_eq!((spec.poll, spec.branches), (before.poll, before.branches));
}

#[test]
fn an_app_replaces_the_token_and_shares_its_secrets_among_repositories() {
    let fresh = new_repository("shop", "web", URL).unwrap();
    let mut options = ConnectOptions {
        kind: Some(GitHostKind::Github),
        ..ConnectOptions::default()
    };
    let with_token = options.configure(fresh, true).unwrap();
    options.app_id = Some(12);
    let spec = options.configure(with_token, false).unwrap();
    let key = "github-app-12-key";
    assert_eq!(secrets(&spec), [key, key, "github-app-12-webhook"]);
}

#[test]
fn mistakes_are_explained_before_anything_is_stored() {
    let ssh = "git@git.example:acme/web.git";
    for (url, options, has_login, expected) in [
        (URL, ConnectOptions::default(), true, "determine the"),
        (URL, gitea(), false, "no token"),
        (ssh, gitea(), true, "used to fetch"),
        ("farm:web", gitea(), true, "farm itself"),
    ] {
        let fresh = new_repository("shop", "web", url).unwrap();
        let error = options.configure(fresh, has_login).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
    let error = new_repository("shop", "web", "https://a:hunter2@git.example/acme/web");
    assert!(!error.unwrap_err().to_string().contains("hunter2"));
}

#[test]
fn a_private_address_or_ca_is_pointed_out() {
    let (gitea, github) = (GitHostKind::Gitea, GitHostKind::Github);
    let own = Some("https://10.0.0.4:7443");
    for (kind, farm, private_ca_url, expected) in [
        (gitea, "http://localhost:7443", None, &["ALLOWED_HOST"][..]),
        (gitea, "https://10.0.0.4:7443", own, &["ALLOWED_HOST", "CA"]),
        (github, "https://10.0.0.4:7443", own, &["CA"]),
        (gitea, "https://farm.example", own, &[]),
    ] {
        let webhook = format!("{farm}/webhook/gitea/shop/web");
        let found = delivery_conditions(Some(kind), &webhook, private_ca_url);
        assert_eq!(found.len(), expected.len(), "{found:?}");
        for (text, word) in found.iter().zip(expected) {
            assert!(text.contains(word), "{text}");
        }
    }
}

#[test]
fn another_remote_does_not_get_the_name_whose_secrets_a_monorepo_still_uses() {
    let first = new_repository("shop", "web", URL).unwrap();
    let first = gitea().configure(first, true).unwrap();
    let second = new_repository("shop", "api", URL).unwrap();
    let left = [(with_connection_of(&[(first, 1)], second), 1)];
    let other = "https://elsewhere.example/web.git";
    for (name, url, is_free) in [
        ("web", other, false),
        ("web", URL, true),
        ("blog", other, true),
    ] {
        let new = new_repository("shop", name, url).unwrap();
        assert_eq!(
            check_name_is_unused(&left, &new).is_ok(),
            is_free,
            "{name} {url}"
        );
    }
}
