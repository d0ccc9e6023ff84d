- name: Find out whether the package changes
  ansible.builtin.import_tasks: package.yml
  vars:
    _atm_dry_run: true

- name: Find out whether the settings change
  ansible.builtin.import_tasks: settings.yml
  vars:
    _atm_dry_run: true

# `atmctl status` cannot tell, because a backup relays it to the leader.
- name: Ask whether this host is active
  ansible.builtin.command: systemctl show --property StatusText atmd
  register: _atm_status
  changed_when: false
  check_mode: false

- name: Note whether and when this host restarts
  ansible.builtin.set_fact:
    _atm_must_restart: >-
      {{ not ansible_check_mode and (_atm_install is changed or _atm_toml is changed) }}
    _atm_is_active: "{{ ': active' in _atm_status.stdout }}"

# Ansible runs includes with different loop items one after the other, but in the order of the
# inventory. So the active ATM needs a task of its own to be last, which saves a switchover.
- name: Restart the other hosts, one at a time
  ansible.builtin.include_tasks: restart.yml
  loop: ["{{ inventory_hostname }}"]
  loop_control:
    loop_var: _atm_turn
  when: _atm_must_restart and not _atm_is_active

- name: Restart the active ATM
  ansible.builtin.include_tasks: restart.yml
  loop: ["{{ inventory_hostname }}"]
  loop_control:
    loop_var: _atm_turn
  when: _atm_must_restart and _atm_is_active
