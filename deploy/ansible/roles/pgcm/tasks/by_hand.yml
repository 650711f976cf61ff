---
# Earlier versions of this playbook did not use `pgcm init` and `pgcm join`. Their clusters still get certificates here.

- name: See whether the certificate is valid for another month
  ansible.builtin.command: openssl x509 -noout -checkend 2592000 -in /etc/pgsql-cluster-manager/tls/host.pem
  register: pgcm_certificate
  changed_when: false
  failed_when: false

- name: Create a CA, if a certificate is needed and there is no CA
  ansible.builtin.command:
    cmd: pgcm create-ca --directory /root/pgcm-ca
    creates: /root/pgcm-ca/ca.key
  register: pgcm_ca
  when: pgcm_machines | map('extract', hostvars, ['pgcm_certificate', 'rc']) | sum > 0
  run_once: true

- name: Renew the certificate
  when: pgcm_ca is changed or pgcm_certificate.rc != 0
  block:
    - name: Create the certificate
      ansible.builtin.command: >-
        pgcm create-certificate {{ inventory_hostname }} --directory /root/pgcm-ca
        {{ '' if inventory_hostname in groups.postgres else '--server-only' }}
      delegate_to: "{{ groups.postgres | first }}"
      changed_when: true

    - name: Read the certificate
      ansible.builtin.slurp:
        src: /root/pgcm-ca/{{ inventory_hostname }}/{{ item }}
      loop: [ca.pem, host.pem, host.key]
      register: pgcm_tls
      delegate_to: "{{ groups.postgres | first }}"
      no_log: true

    - name: Create the directory for it
      ansible.builtin.file:
        path: /etc/pgsql-cluster-manager/tls
        state: directory
        owner: postgres
        group: postgres
        mode: "0755"

    - name: Write the certificate
      ansible.builtin.copy:
        content: "{{ item.content | b64decode }}"
        dest: /etc/pgsql-cluster-manager/tls/{{ item.item }}
        owner: postgres
        group: postgres
        mode: "0600"
      loop: "{{ pgcm_tls.results }}"
      no_log: true

- name: Let pgcm create files next to PgBouncer's
  ansible.builtin.file:
    path: /etc/pgbouncer
    state: directory
    owner: postgres
    group: postgres
    mode: "0755"
