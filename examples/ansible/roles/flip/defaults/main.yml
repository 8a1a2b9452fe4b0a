# Both files are on the control machine.
flip_package: "{{ playbook_dir }}/flip-cluster_0.2.0_amd64.deb"
flip_key_file: "{{ playbook_dir }}/key"

# More top-level keys of the config, such as `profile`.
flip_settings: {}

# For patch.yml: whether to upgrade all packages and reboot, or only to restart flip.
flip_reboot: true
