---
# Prepares the database while Debian's unit runs it, if Pacemaker does not run it yet.

- name: Create the database
  ansible.builtin.command:
    cmd: pg_createcluster --start-conf=manual {{ pgcm_postgres_version }} main -- {{ pgcm_initdb_options | join(' ') }}
    creates: "{{ pgcm_data }}/PG_VERSION"
  environment:
    # ssh may bring a locale that this machine does not have.
    LC_ALL: C.UTF-8

- name: Configure Postgres
  ansible.builtin.import_tasks: postgres.yml

- name: Start Postgres with these settings
  ansible.builtin.systemd_service:
    name: postgresql@{{ pgcm_postgres_version }}-main
    state: "{{ 'restarted' if pgcm_postgres_conf is changed else 'started' }}"
  when: groups.pgcm_managed is not defined

- name: Create the role of the standbys
  ansible.builtin.command:
    cmd: runuser -u postgres -- psql -XAt -v ON_ERROR_STOP=1
    stdin: |
      \set password `sed -n '/^[*]:[*]:[*]:replication:/{s///;s/\\\(.\)/\1/g;p;q}' /var/lib/postgresql/.pgpass`
      SET password_encryption = 'scram-sha-256';
      SET pg_stat_statements.track_utility = off;
      SELECT 'CREATE ROLE replication' WHERE NOT EXISTS (SELECT FROM pg_roles WHERE rolname = 'replication') \gexec
      -- A role that was not made here has another password.
      SELECT format('ALTER ROLE replication LOGIN REPLICATION PASSWORD %L', :'password') FROM pg_authid
          WHERE rolname = 'replication'
              AND (rolpassword IS NULL OR {{ groups.pgcm_managed is not defined or pgcm_password is changed }}) \gexec
      GRANT EXECUTE ON FUNCTION pg_ls_dir(text, boolean, boolean), pg_stat_file(text, boolean),
          pg_read_binary_file(text), pg_read_binary_file(text, bigint, bigint, boolean) TO replication;
  register: pgcm_role
  changed_when: "'ROLE' in pgcm_role.stdout"

- name: Create the users and databases of the application
  ansible.builtin.command:
    cmd: runuser -u postgres -- psql -XAt -v ON_ERROR_STOP=1
    stdin: |
      SET password_encryption = 'scram-sha-256';
      SET pg_stat_statements.track_utility = off;
      SELECT format('CREATE ROLE %I LOGIN PASSWORD %L', '{{ item.user }}', '{{ item.password | replace("'", "''") }}')
          WHERE NOT EXISTS (SELECT FROM pg_roles WHERE rolname = '{{ item.user }}') \gexec
      SELECT format('CREATE DATABASE %I OWNER %I', '{{ item.name }}', '{{ item.user }}')
          WHERE NOT EXISTS (SELECT FROM pg_database WHERE datname = '{{ item.name }}') \gexec
  loop: "{{ pgcm_databases }}"
  loop_control:
    label: "{{ item.name }}"
  register: pgcm_created
  changed_when: "'CREATE' in pgcm_created.stdout"
  no_log: true
