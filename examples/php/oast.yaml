apiVersion: oast/v1
name: notes-php
team: demo
triggers: [{ git: { branches: [main] } }, { base: {} }]
bake:
  from: { image: platform/base, channel: stable }
  steps:
    - packages: [nginx-light, php-cli, php-fpm, php-pgsql]
    - copy: { from: server/nginx.conf, to: /etc/nginx/sites-available/default }
    - copy: { from: server/php-fpm.conf, to: /etc/php/8.2/fpm/pool.d/www.conf }
    - copy: { from: [migrations, public, src], to: /app/ }
app:
  workdir: /app
  needs: [DATABASE_URL]
  services:
    web: { unit: nginx.service }
    php: { unit: php8.2-fpm.service }
  commands: { migrate: { command: php src/migrate.php } }
test:
  - boot:
      settings: { env: { DATABASE_URL: "postgres://test:test@localhost:5432/test" } }
      checks: [{ http: { port: 80, path: /healthz } }]
publish: { image: notes-php, channel: candidate, keep: 10 }
rollout: [{ fleet: notes-php-staging }, { fleet: notes-php-prod }]
