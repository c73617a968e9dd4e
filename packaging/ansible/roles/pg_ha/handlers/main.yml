---
- name: Restart the router
  ansible.builtin.systemd:
    name: pg_ha-router
    state: restarted
