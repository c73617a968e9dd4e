---
- name: Find the packages
  ansible.builtin.set_fact:
    pg_ha_debs: "{{ query('fileglob', pg_ha_packages + ('/*pg-ha_*.deb' if pg_ha_file else '/pg-ha_*.deb')) | sort }}"

- name: Copy the packages
  ansible.builtin.copy: {src: "{{ item }}", dest: /var/cache/pg_ha/, mode: "0644"}
  loop: "{{ pg_ha_debs }}"

- name: Install the packages
  ansible.builtin.apt: {deb: "/var/cache/pg_ha/{{ item | basename }}"}
  loop: "{{ pg_ha_debs }}"

- name: Make the directory of the configuration
  ansible.builtin.file: {path: /etc/pg_ha, state: directory, mode: "0755"}

- name: Make this host a member
  when: pg_ha_file | length > 0
  block:
    - name: Copy the password
      ansible.builtin.copy: {content: "{{ pg_ha_password }}", dest: /etc/pg_ha/password, mode: "0600"}
      no_log: true

    - name: Copy the file
      ansible.builtin.template: {src: "{{ pg_ha_file }}", dest: /etc/pg_ha/group.toml, mode: "0600"}

    # Check mode has not copied the file, so the command reads it from its standard input.
    - name: Run pg_ha up
      ansible.builtin.command:
        argv: "{{ ['pg_ha', 'up', '-', '--json', '--password-file', '/etc/pg_ha/password']
          + pg_ha_options + (['--dry-run'] if ansible_check_mode else []) }}"
        stdin: "{{ lookup('template', pg_ha_file, convert_data=false) }}"
      check_mode: false
      register: pg_ha_up
      failed_when: not pg_ha_up.stdout or 'error' in pg_ha_up.stdout | from_json
      changed_when: pg_ha_up.rc == 1 or pg_ha_up.stdout and (pg_ha_up.stdout | from_json).changed

    - name: Show the differences
      ansible.builtin.debug: {var: pg_ha_up.stderr_lines}
      when: pg_ha_up.changed  # noqa: no-handler

- name: Run a router for this host's applications
  when: pg_ha_router_from | length > 0
  block:
    - name: Name the members
      ansible.builtin.copy:
        content: "OPTIONS=--from {{ pg_ha_router_from | join(',') }}\n"
        dest: /etc/pg_ha/router.env
        mode: "0644"
      notify: Restart the router

    - name: Start the router
      ansible.builtin.systemd: {name: pg_ha-router, state: started, enabled: true}
