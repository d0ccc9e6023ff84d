- name: Write atmd.toml
  ansible.builtin.copy:
    # `atmctl init` and `join` would add the line `bootstrap`, and the next run would remove it.
    content: |
      # Managed by Ansible: change atm_settings.
      bootstrap = false
      {{ atm_settings }}
    dest: /etc/clusterserver/atmd.toml
    mode: "0644"
    # On a new host, `atmctl init` or `join` runs this check.
    validate: "{{ 'atmd --check --config %s' if 'set-up' in _atm_host.stdout_lines else omit }}"
  register: _atm_toml
  check_mode: "{{ ansible_check_mode or _atm_dry_run | default(false) }}"
