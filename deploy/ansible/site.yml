---
# Makes a Postgres cluster with pgcm of bare Debian machines, as docs/guides/set-up-pacemaker.md describes. If you run
# it again, it changes only what is not as the variables say. README.md describes what it is for.

- name: Check the machines and the variables
  hosts: postgres:applications
  become: true
  any_errors_fatal: true
  tasks:
    - name: Check
      ansible.builtin.import_role:
        name: pgcm
        tasks_from: checks

- name: Find the primary
  hosts: postgres
  become: true
  any_errors_fatal: true
  tasks:
    - name: Find it
      ansible.builtin.import_role:
        name: pgcm
        tasks_from: find_primary

- name: Install Debian's packages
  hosts: postgres:applications
  become: true
  any_errors_fatal: true
  tasks:
    - name: Install them
      ansible.builtin.import_role:
        name: pgcm
        tasks_from: packages

- name: Start etcd
  hosts: postgres[0:2]
  tags: etcd
  become: true
  any_errors_fatal: true
  tasks:
    - name: Start it
      ansible.builtin.import_role:
        name: pgcm
        tasks_from: etcd

- name: Install pgcm on one machine after the other, the primary last
  hosts: applications:pgcm_standbys:pgcm_primary
  serial: 1
  become: true
  any_errors_fatal: true
  tasks:
    - name: Install it
      ansible.builtin.import_role:
        name: pgcm
        tasks_from: install

- name: Start Corosync and Pacemaker
  hosts: postgres
  become: true
  any_errors_fatal: true
  tasks:
    - name: Start them
      ansible.builtin.import_role:
        name: pgcm
        tasks_from: corosync

- name: Prepare Postgres on the primary
  hosts: pgcm_primary
  become: true
  any_errors_fatal: true
  tasks:
    - name: Prepare it
      ansible.builtin.import_role:
        name: pgcm
        tasks_from: primary

- name: Copy the primary to the standbys
  hosts: pgcm_standbys
  become: true
  any_errors_fatal: true
  tasks:
    - name: Copy it
      ansible.builtin.import_role:
        name: pgcm
        tasks_from: standby

- name: Let Pacemaker run Postgres
  hosts: postgres
  become: true
  any_errors_fatal: true
  tasks:
    - name: Hand it over
      ansible.builtin.import_role:
        name: pgcm
        tasks_from: pacemaker

- name: Start PgBouncer and pgcm
  hosts: postgres:applications
  become: true
  any_errors_fatal: true
  tasks:
    - name: Start PgBouncer
      ansible.builtin.import_role:
        name: pgcm
        tasks_from: pgbouncer
    - name: Start pgcm
      ansible.builtin.import_role:
        name: pgcm
        tasks_from: pgcm

- name: Restart Postgres where a setting needs it
  hosts: postgres
  become: true
  any_errors_fatal: true
  tasks:
    - name: Restart it
      ansible.builtin.import_role:
        name: pgcm
        tasks_from: restart
