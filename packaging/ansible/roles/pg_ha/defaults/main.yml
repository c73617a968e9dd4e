---
# The group's file, as a template on the control node. A host without it is no member.
pg_ha_file: ""
# The superuser's password, the same on all members.
pg_ha_password: ""
# Further options of "pg_ha up".
pg_ha_options: [--prune, --restart]
# The members' hosts, for a host that runs "pg_ha router".
pg_ha_router_from: []
# The directory on the control node with the packages of "cargo xtask package".
pg_ha_packages: "{{ playbook_dir }}/packages"
