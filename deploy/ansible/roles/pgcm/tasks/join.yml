---
# `pgcm init` on the node that has the CA or is to create it, and `pgcm join` on the other machines.

- name: Tell pgcm how to reach etcd
  ansible.builtin.template:
    src: config.toml
    dest: "{{ pgcm_directory }}/config.toml"
    mode: "0644"
  when: inventory_hostname not in groups.pgcm_has_record | default([])

- name: Let pgcm read a CA from a backup
  ansible.builtin.file:
    path: "{{ pgcm_directory }}/{{ item.key }}"
    group: postgres
    mode: "{{ item.value }}"
  loop: "{{ {'ca': '0755', 'ca/ca.pem': '0644', 'ca/ca.key': '0640'} | dict2items }}"
  when: inventory_hostname in groups.pgcm_has_ca | default([]) and inventory_hostname not in pgcm_joined

- name: Forget the machine that this one replaces
  ansible.builtin.command: pgcm leave {{ inventory_hostname }} --yes
  register: pgcm_left
  changed_when: pgcm_left.rc == 0
  failed_when: pgcm_left.rc != 0 and 'no machine called' not in pgcm_left.stderr
  delegate_to: "{{ groups.postgres | intersect(pgcm_joined) | first | default(inventory_hostname) }}"
  throttle: 1
  when: inventory_hostname not in pgcm_joined and groups.postgres | intersect(pgcm_joined) != []

- name: Wait until Postgres runs
  ansible.builtin.command: pg_isready
  register: pgcm_ready
  until: pgcm_ready.rc == 0
  retries: 60
  delay: 2
  changed_when: false
  when: inventory_hostname in groups.postgres and inventory_hostname not in pgcm_joined

- name: Add pgcm to the signer, then to the other nodes, and then to the application machines
  ansible.builtin.include_tasks: join_as.yml
  loop: [signer, node, app]
  loop_control:
    loop_var: pgcm_turn
