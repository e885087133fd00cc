//! Packages and playbooks.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt;

use anyhow::{Result, ensure};

use crate::bench::{Bench, Given, contains};

pub async fn packages_come_from_the_engine_and_leave_nothing_else(bench: &Bench) -> Result<()> {
    let steps = "    - packages: [jq]\n    - run: echo '{\"a\":7}' | jq .a > /srv/seven; dpkg --audit > /srv/audit; apt-get check\n";
    let done = bench.bake(steps).await?;
    let image = done.image()?;
    ensure!(done.text(2, "srv/seven")? == "7\n", "{}", done.log);
    ensure!(done.text(2, "srv/audit")?.is_empty());
    ensure!(done.layer(1)?.join("usr/bin/jq").exists());
    let plain = bench.bake("    - run: \"true\"\n").await?.image()?;
    // jq, libjq1 and libonig5, as apt chooses them.
    ensure!(image.package_count == plain.package_count + 3, "{image:?}");
    let files = done.files(1)?;
    for unwanted in [
        "var/log",
        "var/lib/apt/lists",
        "var/cache/apt",
        "run/",
        "policy-rc.d",
    ] {
        ensure!(
            !files.iter().any(|file| file.contains(unwanted)),
            "{unwanted} is in {files:#?}"
        );
    }
    let again = bench.bake(steps).await?;
    ensure!(again.made().is_empty(), "{:?}", again.made());

    let done = bench
        .bake("    - name: tools\n      packages: [no-such-package-at-all]\n")
        .await?;
    contains(
        &done.failure()?,
        &[
            "step 1 (tools, line 8 of the pipeline file)",
            "Unable to locate package no-such-package-at-all",
            "an archive that a step added",
        ],
    )
}

pub async fn the_example_of_a_golden_image_bakes(bench: &Bench) -> Result<()> {
    let done = bench.example("golden").await?;
    done.image()?;
    ensure!(
        done.text(5, "opt/checks/versions")?.starts_with("jq-"),
        "{}",
        done.log
    );
    ensure!(done.text(2, "etc/passwd")?.contains("ops:"));
    Ok(())
}

const PLAYBOOK: &str = r#"- hosts: all
  become: true
  vars: { greeting: nobody }
  roles: [site]
  tasks:
    - name: who is there
      ansible.builtin.command: id -un
      register: who
    - ansible.builtin.copy: { content: "{{ who.stdout }} {{ greeting }} {{ lookup('env', 'PLACE') }}\n", dest: /srv/who, mode: "0640" }
    - ansible.builtin.user: { name: deploy, system: true, home: /srv/deploy }
    - ansible.builtin.lineinfile: { path: /etc/motd, line: "made by a play", create: true }
    - ansible.builtin.copy: { src: "{{ lookup('env', 'OAST_SECRETS') }}/key", dest: /tmp/key }
    - { name: only when asked for, ansible.builtin.fail: { msg: "asked for" }, when: greeting == 'fail' }
    - { name: not played, ansible.builtin.file: { path: /srv/late, state: touch }, tags: [late] }
"#;

pub async fn a_playbook_for_other_hosts_or_without_tasks_fails(bench: &Bench) -> Result<()> {
    let play = |hosts: &str| {
        format!(
            "- hosts: {hosts}\n  roles: [greet]\n  tasks:\n    - ansible.builtin.copy: {{ content: x, dest: /srv/played }}\n"
        )
    };
    bench.file("deploy/web.yml", play("webservers"))?;
    bench.file("deploy/all.yml", play("all"))?;
    bench.file("deploy/both.yml", play("all") + &play("db"))?;
    let grouping = "- hosts: all\n  tasks:\n    - ansible.builtin.group_by: { key: db }\n";
    // Roles lie where the repository's own configuration says, outside of the playbook's folder.
    bench.file(
        "deploy/ansible.cfg",
        "[defaults]\nroles_path = ../shared/roles\n",
    )?;
    bench.file(
        "shared/roles/greet/tasks/main.yml",
        "- ansible.builtin.copy: { content: hi, dest: /srv/greeted }\n",
    )?;
    let step =
        |more: &str| format!("    - ansible: {{ playbook: deploy/{more}, network: none }}\n");
    for (more, said) in [
        ("web.yml", "no play of web.yml is for this image"),
        ("both.yml", "no host matches play #2 (db): db of both.yml"),
        (
            "all.yml, tags: [nightly]",
            "no play of all.yml has a task to do",
        ),
    ] {
        let done = bench.bake(&step(more)).await?;
        contains(
            &done.failure()?,
            &["step 1 (ansible deploy/", "line 8", said],
        )?;
    }
    let done = bench.bake(&step("all.yml")).await?;
    done.image()?;
    ensure!(done.text(1, "srv/greeted")? == "hi" && done.text(1, "srv/played")? == "x");
    bench.file(
        "shared/roles/greet/tasks/main.yml",
        "- ansible.builtin.copy: { content: hello, dest: /srv/greeted }\n",
    )?;
    let changed = bench.bake(&step("all.yml")).await?;
    changed.image()?;
    ensure!(
        changed.text(1, "srv/greeted")? == "hello",
        "taken from the cache"
    );
    // A group that a task creates has no hosts before the playbook runs.
    let plays = format!("{grouping}{}{}", play("db"), play("other_system"));
    bench.file("deploy/grouped.yml", plays)?;
    let grouped = bench.bake(&step("grouped.yml")).await?;
    grouped.image()?;
    ensure!(grouped.text(1, "srv/played")? == "x");
    Ok(())
}

const MACHINE_PLAY: &str = r#"- hosts: all
  gather_facts: false
  tasks:
    - ansible.builtin.copy: { content: "WORD = 'own'", dest: /usr/lib/python3/dist-packages/shop.py }
    - { shop_word: {}, register: shop }
    - { ansible.builtin.shell: 'echo "$PWD ${LOCPATH-unset} $(cat /tmp/upload)"', register: session }
    - ini_file: { path: /srv/shop.ini, section: a, option: b, value: "{{ shop.word }} {{ session.stdout }}" }
    - ansible.builtin.package_facts: {}
    - ansible.builtin.setup: { gather_subset: ["!all", "!min", virtual] }
    - ansible.builtin.assert: { that: ansible_virtualization_type == 'kvm' }
    - ansible.builtin.copy:
        content: "[Service]\nExecStart=/bin/sleep infinity\n[Install]\nWantedBy=multi-user.target\n"
        dest: /etc/systemd/system/shop.service
    - ansible.builtin.systemd: { daemon_reload: true }
    - ansible.builtin.service: { name: shop, enabled: true, state: started }
    - ansible.builtin.reboot: {}
    - ansible.builtin.copy: { content: x, dest: /tmp/download }
"#;
const MODULE: &str = "#!/usr/bin/python\nfrom ansible.module_utils.basic import AnsibleModule\nimport shop\nAnsibleModule({}).exit_json(word=shop.WORD)\n";

pub async fn a_play_has_the_images_python_services_and_community_collections(
    bench: &Bench,
) -> Result<()> {
    let play =
        |task: &str| format!("- hosts: all\n  gather_facts: false\n  tasks:\n    - {task}\n");
    bench.file("plays/site.yml", MACHINE_PLAY)?;
    bench.file("plays/library/shop_word.py", MODULE)?;
    bench.file("plays/unknown.yml", play("acme.shop.till: {}"))?;
    bench.file(
        "plays/cut.yml",
        play("ansible.builtin.shell: reboot; sleep 600"),
    )?;
    bench.file("upload", "sent")?;
    let steps = |playbook: &str| {
        format!(
            "    - packages: [python3, dbus]\n    - copy: {{ from: upload, to: /tmp/upload }}\n    - ansible: {{ playbook: plays/{playbook}, network: none }}\n"
        )
    };
    let done = bench.bake(&steps("site.yml")).await?;
    done.image()?;
    contains(
        &done.text(3, "srv/shop.ini")?,
        &["b = own /root unset sent"],
    )?;
    contains(&done.log, &["the system restarts when the play ends"])?;
    let files = done.files(3)?;
    let has = |part: &str| files.iter().any(|file| file.contains(part));
    ensure!(
        has("multi-user.target.wants/shop.service") && !has("tmp/download") && !has("ansible"),
        "{files:#?}"
    );
    for (playbook, cause) in [
        ("unknown.yml", "list others in `requirements`"),
        ("cut.yml", "went down before the play finished"),
    ] {
        contains(&bench.bake(&steps(playbook)).await?.failure()?, &[cause])?;
    }
    Ok(())
}

pub async fn a_playbook_is_played_without_ansible_in_the_image(bench: &Bench) -> Result<()> {
    bench.file(
        "ansible/site.yml",
        PLAYBOOK.replace("tags: [late]", "tags: [late, never]"),
    )?;
    bench.file(
        "ansible/roles/site/tasks/main.yml",
        "- ansible.builtin.template: { src: page.j2, dest: /srv/page.html }\n",
    )?;
    bench.file(
        "ansible/roles/site/templates/page.j2",
        "<p>{{ greeting }}</p>\n",
    )?;
    let steps = |greeting: &str| {
        format!(
            "    - env: {{ PLACE: here }}\n    - ansible: {{ playbook: ansible/site.yml, variables: {{ greeting: \"{greeting}\" }}, network: none }}\n      secrets: [{{ name: key, file: key }}]\n"
        )
    };
    let given = || Given {
        secrets: BTreeMap::from([("key".to_owned(), "hunter2-and-more".to_owned())]),
        ..Given::default()
    };
    let done = bench.bake_with(&steps("it's \\\"me\\\""), given()).await?;
    done.image()?;
    ensure!(
        done.text(2, "srv/who")? == "root it's \"me\" here\n",
        "{}",
        done.log
    );
    ensure!(done.text(2, "srv/page.html")? == "<p>it's \"me\"</p>\n");
    ensure!(done.text(2, "etc/motd")?.ends_with("made by a play\n"));
    ensure!(done.text(2, "etc/passwd")?.contains("deploy:"));
    let who = done.layer(2)?.join("srv/who");
    ensure!(fs::metadata(who)?.permissions().mode() & 0o777 == 0o640);
    let mut files = done.files(2)?;
    // The next machine step continues from these, and the disk leaves them out.
    files.retain(|file| !file.starts_with(oast_sandbox::CARRIED_FOLDER));
    for unwanted in ["ansible", "python", "srv/late", "run/", "root/", "key"] {
        ensure!(
            !files.iter().any(|file| file.contains(unwanted)),
            "{unwanted} is in {files:#?}"
        );
    }
    let base = done.layer(0)?;
    ensure!(
        !base.join("usr/bin/python3").exists(),
        "the image has a Python of its own, so this proves nothing"
    );
    let again = bench.bake_with(&steps("it's \\\"me\\\""), given()).await?;
    ensure!(again.made().is_empty(), "{:?}", again.made());

    // A remote role is there for the play, and not in the image.
    let role = bench.farm.root.join("role");
    bench.file("ansible/galaxy.yml", "- hosts: all\n  roles: [greet]\n")?;
    fs::create_dir_all(role.join("greet/meta"))?;
    fs::create_dir_all(role.join("greet/tasks"))?;
    fs::write(role.join("greet/meta/main.yml"), "galaxy_info: {}\n")?;
    fs::write(
        role.join("greet/tasks/main.yml"),
        "- ansible.builtin.copy: { content: greeted, dest: /srv/greeted }\n- ansible.builtin.copy: { content: x, dest: /srv/skipped }\n  tags: slow\n",
    )?;
    let packed = std::process::Command::new("tar")
        .args(["-C", role.as_str(), "-czf", "-", "greet"])
        .output()?;
    bench.serve("/greet.tar.gz", packed.stdout);
    let web = bench.web.replace("127.0.0.1", "127.1");
    let wanted = format!("- {{ name: greet, src: \"{web}/greet.tar.gz\" }}\n");
    bench.file("ansible/requirements.yml", wanted)?;
    let step = "    - ansible: { playbook: ansible/galaxy.yml, requirements: ansible/requirements.yml, skipTags: [slow] }\n";
    let greeted = bench.bake_with(step, Given::default()).await?;
    greeted.image()?;
    ensure!(greeted.text(1, "srv/greeted")? == "greeted");
    let files = greeted.files(1)?;
    ensure!(
        !files
            .iter()
            .any(|file| file.contains("skipped") || file.contains("ansible"))
    );

    let done = bench.bake_with(&steps("fail"), given()).await?;
    contains(
        &done.failure()?,
        &["step 2 (ansible ansible/site.yml, line 9", "asked for"],
    )
}

/// Everything is done a second time, later: nothing in the image says when.
pub async fn an_image_baked_anew_is_the_same_to_the_last_byte(bench: &Bench) -> Result<()> {
    bench.file("app.service", "[Service]\nExecStart=/opt/app/run\n")?;
    bench.file("app/run", "#!/bin/sh\nexec sleep infinity\n")?;
    let steps = "    - packages: [jq, uuid-runtime]\n    - systemd: { install: [app.service] }\n    - copy: { from: app, to: /opt/app }\n    - run: { command: useradd --system app && touch /srv/made, env: { SOURCE_DATE_EPOCH: \"1704067200\" } }\n";
    let first = bench.bake(steps).await?.image()?;
    let afresh = Given {
        no_cache: true,
        ..Given::default()
    };
    let second = bench.bake_with(steps, afresh).await?;
    ensure!(second.made().len() == 5, "{:?}", second.made());
    let second = second.image()?;
    ensure!(second.layers == first.layers, "other layers");
    ensure!(second.disk_digest == first.disk_digest, "another disk");
    Ok(())
}
