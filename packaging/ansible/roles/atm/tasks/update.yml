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

# Ansible runs the includes of a loop one after the other, and each applies to one host. The active
# ATM is last, so that there is only one switchover.
- name: Restart one host at a time
  ansible.builtin.include_tasks: restart.yml
  vars:
    _atm_active: >-
      {{ ansible_play_batch | zip(ansible_play_batch | map('extract', hostvars, '_atm_status'))
         | selectattr('1.stdout', 'search', ': active') | map('first') | list }}
  loop: "{{ ansible_play_batch | reject('in', _atm_active) | list + _atm_active }}"
  loop_control:
    loop_var: _atm_turn
  when:
    - _atm_turn == inventory_hostname and not ansible_check_mode
    - _atm_install is changed or _atm_toml is changed
