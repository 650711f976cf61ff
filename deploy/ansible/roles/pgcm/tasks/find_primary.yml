---
# Puts each Postgres node into the group pgcm_primary or pgcm_standbys. If Pacemaker already runs Postgres, the group
# pgcm_managed exists.

- name: See whether Pacemaker runs Postgres
  ansible.builtin.command: crm_resource --resource Postgresql --get-parameter pgdata
  environment:
    # Pacemaker itself may be stopped now.
    CIB_file: /var/lib/pacemaker/cib/cib.xml
  register: pgcm_managed_data
  changed_when: false
  failed_when: false

- name: See whether Postgres accepts writes
  ansible.builtin.command: runuser -u postgres -- psql -XAtc 'SELECT pg_is_in_recovery()'
  register: pgcm_recovery
  changed_when: false
  failed_when: false

- name: Group the nodes on which Pacemaker runs Postgres
  ansible.builtin.group_by:
    key: pgcm_managed
  when: pgcm_managed_data.rc == 0
  changed_when: false

- name: Group the nodes that accept writes
  ansible.builtin.group_by:
    key: pgcm_writable
  when: pgcm_recovery.stdout == 'f'
  changed_when: false

- name: Check the cluster that exists
  when: groups.pgcm_managed is defined
  block:
    - name: Check that it has a primary
      ansible.builtin.assert:
        quiet: true
        that: groups.pgcm_writable | default([]) | length == 1
        fail_msg: >-
          The cluster has no primary now, or more than one. `pgcm status` and `crm_mon -Afr -1` say why. Run this again
          when there is one.
      run_once: true

    - name: Check that the version of Postgres stays the same
      ansible.builtin.assert:
        quiet: true
        that: pgcm_managed_data.stdout == pgcm_data
        fail_msg: >-
          Postgres runs in {{ pgcm_managed_data.stdout }}, not in {{ pgcm_data }}. Set pgcm_postgres_version to its
          version. docs/guides/maintenance.md describes how to upgrade to another one.
      when: pgcm_managed_data.rc == 0

- name: Check the servers that a new cluster would take over
  when: groups.pgcm_managed is not defined and pgcm_recovery.stdout != ''
  block:
    - name: Check that only the first node accepts writes
      ansible.builtin.assert:
        quiet: true
        that: pgcm_recovery.stdout == 't' or inventory_hostname == groups.postgres | first
        fail_msg: >-
          Postgres accepts writes on {{ inventory_hostname }}, but the first node of the inventory becomes the primary. If
          you need this database, make {{ inventory_hostname }} the first node. Otherwise remove it:
          pg_dropcluster --stop {{ pgcm_postgres_version }} main

    - name: Ask systemd about Postgres
      ansible.builtin.systemd_service:
        name: postgresql@{{ pgcm_postgres_version }}-main
      register: pgcm_unit

    - name: Check that no other cluster manager runs it
      ansible.builtin.assert:
        quiet: true
        that: pgcm_unit.status.ActiveState == 'active'
        fail_msg: >-
          Postgres runs, but Debian's unit postgresql@{{ pgcm_postgres_version }}-main did not start it. If Patroni or
          Pacemaker manages it, you do not need this playbook, see README.md.

- name: Check that PgBouncer can use the secrets of the application's users
  when: pgcm_recovery.stdout == 'f' and pgcm_pgbouncer_settings.auth_type | default('scram-sha-256') == 'scram-sha-256'
  block:
    - name: Look for MD5 secrets
      ansible.builtin.command:
        cmd: runuser -u postgres -- psql -XAt
        stdin: |
          SELECT rolname FROM pg_authid WHERE rolpassword LIKE 'md5%'
              AND rolname IN ('{{ pgcm_databases | map(attribute='user') | join("', '") }}');
      register: pgcm_md5
      changed_when: false

    - name: Check that there is none
      ansible.builtin.assert:
        quiet: true
        that: pgcm_md5.stdout == ''
        fail_msg: >-
          Postgres has MD5 secrets for these users, but PgBouncer needs SCRAM: {{ pgcm_md5.stdout_lines | join(', ') }}. Set
          each password again. On {{ inventory_hostname }}, run `runuser -u postgres -- psql`, and there
          `SET password_encryption = 'scram-sha-256';` and `\password USER`.

- name: Group the nodes by their roles
  ansible.builtin.group_by:
    key: "{{ 'pgcm_primary' if inventory_hostname == groups.pgcm_writable | default(groups.postgres) | first else 'pgcm_standbys' }}"
  changed_when: false
