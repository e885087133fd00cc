use super::*;

#[test]
fn each_form_of_a_remote_leads_to_its_lfs_server() {
    let http = |url: &str| match RemoteUrl::parse(url) {
        RemoteUrl::Http(url) => default_lfs_url(url).to_string(),
        other => panic!("{url}: {other:?}"),
    };
    let server = "https://git.example/acme/web.git/info/lfs";
    for url in ["", "/", ".git", ".git/"] {
        assert_eq!(http(&format!("https://git.example/acme/web{url}")), server);
    }
    let ssh = |url: &str| match RemoteUrl::parse(url) {
        RemoteUrl::Ssh(ssh) => (ssh.user_and_host, ssh.port, ssh.path),
        other => panic!("{url}: {other:?}"),
    };
    let of = |port: Option<&str>| {
        let port = port.map(str::to_owned);
        (
            "git@git.example".to_owned(),
            port,
            "acme/web.git".to_owned(),
        )
    };
    assert_eq!(ssh("git@git.example:acme/web.git"), of(None));
    assert_eq!(ssh("ssh://git@git.example/acme/web.git"), of(None));
    assert_eq!(
        ssh("ssh://git@git.example:2222/acme/web.git"),
        of(Some("2222"))
    );
    for path in ["/srv/git/web.git", "../web", "./a:b"] {
        assert_eq!(RemoteUrl::parse(path), RemoteUrl::Folder(path.into()));
    }
    assert_eq!(
        RemoteUrl::parse("file:///srv/a%20b"),
        RemoteUrl::Folder("/srv/a b".into())
    );
}

#[test]
fn a_login_in_the_address_becomes_a_header() {
    let url: Url = "https://ann:p%40ss@git.example/web".parse().unwrap();
    let server = HttpServer::own(default_lfs_url(url), None);
    assert_eq!(server.url.as_str(), "https://git.example/web.git/info/lfs");
    let [(name, login)] = &server.headers[..] else {
        panic!("no login")
    };
    assert_eq!(name, "authorization");
    assert_eq!(login.expose(), basic_auth_header("ann", "p@ss").expose());
}

#[test]
fn only_what_a_shell_would_read_is_quoted() {
    assert_eq!(quote_if_needed("acme/web.git"), "acme/web.git");
    assert_eq!(quote_if_needed("a b/it's"), r"'a b/it'\''s'");
}
