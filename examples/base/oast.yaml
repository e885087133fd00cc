# The image that the other examples build on. A new version rebuilds and rolls out each of them.
apiVersion: oast/v1
name: base
team: platform
triggers:
  - git: { branches: [main] }
  - cron: { cron: "0 3 * * *" } # for Debian's updates
bake:
  from: debian-12
  packages: [ca-certificates]
  steps:
    - name: hardening
      run:
        command: |
          passwd --lock root
          printf '%s\n' 'kernel.kptr_restrict = 2' 'net.ipv4.conf.all.accept_redirects = 0' > /etc/sysctl.d/60-base.conf
        network: none
test:
  - static: {}
publish: { image: base, channel: stable, keep: 10 }
