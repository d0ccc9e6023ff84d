_atm_role: >-
  {{ 'witness' if inventory_hostname in atm_witnesses else
     'atm' if inventory_hostname in atm_atms else
     'server' if inventory_hostname in atm_servers else '' }}
_atm_package_copy: /var/cache/atm{{ atm_package | splitext | last }}
_atm_is_deb: "{{ atm_package.endswith('.deb') }}"

# A host has a certificate from the moment that it is set up. An ATM of a cluster without
# certificates has a log.
_atm_signs: >-
  test -e /etc/clusterserver/cluster.key -o -e /var/lib/atmd/log
  -o -e /var/lib/atmd/server-plan.json
