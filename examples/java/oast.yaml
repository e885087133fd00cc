apiVersion: oast/v1
name: notes-java
team: demo
triggers: [{ git: { branches: [main] } }, { base: {} }]
bake:
  stages:
    build:
      from: debian-12
      packages: [default-jdk-headless, maven, libpostgresql-jdbc-java, libsurefire-java, libmaven-compiler-plugin-java,
                 libmaven-jar-plugin-java, libmaven-resources-plugin-java, libmaven-shade-plugin-java]
      steps:
        - workdir: /src
        - copy: { from: [.mvn, pom.xml, src], to: /src/ }
        - run: mvn --batch-mode package
  from: { image: platform/base, channel: stable }
  steps:
    - packages: [default-jre-headless]
    - copy: { from: migrations, to: /app/migrations }
    - copy: { stage: build, from: /src/target/notes.jar, to: /app/ }
app:
  workdir: /app
  needs: [DATABASE_URL]
  services: { web: { command: java -jar notes.jar } }
  commands: { migrate: { command: java -jar notes.jar migrate } }
test:
  - boot:
      settings: { env: { DATABASE_URL: "postgres://test:test@localhost:5432/test" } }
      checks: [{ http: { port: 8080, path: /healthz } }]
publish: { image: notes-java, channel: candidate, keep: 10 }
rollout: [{ fleet: notes-java-staging }, { fleet: notes-java-prod }]
