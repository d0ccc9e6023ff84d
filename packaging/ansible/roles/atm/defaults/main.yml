# docs/how-to/ansible.md explains the role.

# The template of clusterserver.conf, on the control node.
atm_config: clusterserver.conf
# Whether that file may undo changes that were made in the cluster, such as `atmctl server add`.
atm_force: false
# The .deb or .rpm file, on the control node. Leave it empty if you install the package yourself.
atm_package: ""
# The text of atmd.toml. It may differ from host to host.
atm_settings: ""
# The time that the cluster gets to recover from each restart.
atm_wait: 2m

# The hosts of each role. An ATM or a witness that is also a server joins as the former.
atm_atms: "{{ groups['atms'] | default([]) }}"
atm_witnesses: "{{ groups['witnesses'] | default([]) }}"
atm_servers: "{{ groups['servers'] | default([]) }}"
