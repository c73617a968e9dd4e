---
- name: Make the group
  hosts: members
  become: true
  roles: [pg_ha]
  vars:
    pg_ha_file: group.toml
    pg_ha_password: "{{ lookup('password', playbook_dir + '/postgres.password') }}"

- name: Connect the applications
  hosts: applications
  become: true
  roles: [pg_ha]
  vars:
    pg_ha_router_from: [db1.example.com, db2.example.com, db3.example.com]
