# yaml-language-server: $schema=./.oast/schema/pipeline.v1.json
# (`oast init` writes that schema, by which editors complete and check this file.)
# A web server on Debian 12, from the push to the fleet.
apiVersion: oast/v1
name: web
team: demo

triggers:
  - git: { branches: [main], paths: [oast.yaml, "web/**"] }

bake:
  from: debian-12
  # What the running instances use to update themselves. The bake itself fetches from the
  # mirror that the worker or its machine is set up with.
  sources:
    - deb http://deb.debian.org/debian bookworm main
    - deb http://deb.debian.org/debian-security bookworm-security main
  packages: [nginx-light]
  disk: { size: 2GiB }
  # What changes seldom comes first: each step is a layer, and a layer that did not change is
  # not made again. A new page costs only the last step.
  steps:
    - name: server configuration
      copy: { from: web/nginx/site.conf, to: /etc/nginx/sites-available/default, mode: "0644" }
    - name: boot banner
      copy: { from: web/bin, to: /usr/local/bin, mode: "0755" }
    - name: units
      copy: { from: web/units, to: /etc/systemd/system, mode: "0644" }
    - name: switch on
      run:
        command: |
          nginx -t -q
          systemctl enable nginx.service web-banner.service
        network: none
        timeout: 1m
    - name: site
      copy: { from: web/site, to: /var/www/html, mode: "0644" }

# What does not pass is never published: docs/guides/tests.md.
test:
  - static: {}
  - boot:
      checks:
        - http: { port: 80, path: /version }
        - closed: { port: 22 }

publish:
  image: web
  channel: candidate

rollout:
  - fleet: web-prod
    strategy: { canary: 1, batch: 25%, maxUnavailable: 1, soak: 1s, healthyDeadline: 30s }
    gates:
      - http: { path: /, status: 200, contains: "<h1>Oast</h1>" }
      - http: { path: /version, status: 200 }
    onFailure: rollback
