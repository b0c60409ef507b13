{{- /*
The checks of the agent's settings that values.schema.json cannot express. They mirror announcer/src/config/value.rs;
tests/ecosystem/chart/settings.rs compares them with the agent's parser.
*/}}

{{- /* Fails if the agent would reject a setting. Takes (list name text). */}}
{{- define "announcer.checkSetting" -}}
{{- $name := first . }}
{{- $text := index . 1 }}
{{- $valid := true }}
{{- $expected := "" }}
{{- if eq $name "datapath-timeout" }}
{{- $time := include "announcer.nanoseconds" $text | float64 }}
{{- $valid = and (ge $time 2e9) (le $time 86400e9) }}
{{- $expected = "a duration from 2s to 24h, such as 10m or 90s" }}
{{- else if eq $name "failure-detection-time" }}
{{- $time := include "announcer.nanoseconds" $text | float64 }}
{{- $valid = and (ge $time 100e6) (le $time 10e9) }}
{{- $expected = "a duration from 100ms to 10s, such as 500ms or 2s" }}
{{- else if eq $name "peer-port" }}
{{- $valid = and (ge (atoi $text) 1) (le (atoi $text) 65535) }}
{{- $expected = "a number from 1 to 65535" }}
{{- else if eq $name "flows" }}
{{- $valid = and (ge (atoi $text) 1024) (le (atoi $text) 16777216) }}
{{- $expected = "a number from 1024 to 16777216" }}
{{- else if eq $name "listen" }}
{{- $valid = include "announcer.isSocketAddress" $text }}
{{- $expected = "IP:PORT, such as 127.0.0.1:7962 or [::]:7962" }}
{{- else if eq $name "classes" }}
{{- range splitList "," $text }}
{{- $valid = and $valid (regexMatch `^([[:alnum:]]([-.[:alnum:]]{0,251}[[:alnum:]])?/)?[[:alnum:]]([-._[:alnum:]]{0,61}[[:alnum:]])?$` .) }}
{{- end }}
{{- $expected = "label-style names, such as io.cilium/l2-announcer" }}
{{- else if eq $name "interface" }}
{{- range splitList "," $text }}
{{- /* With an empty alternative, every expression that compiles matches. Go accepts a stray brace, but Rust does not. */}}
{{- $rest := regexReplaceAll `\\[pPx]\{[^}]*\}|\\.|\[[^\]]*\]|\{[0-9]+\}` . "" }}
{{- $valid = and $valid . (regexMatch (printf "%s|" .) "") (not (contains "{" $rest)) }}
{{- end }}
{{- $expected = "regular expressions without commas, such as eth[0-9]+" }}
{{- end }}
{{- if not $valid }}{{ fail (printf "settings.%s: invalid value %q: expected %s" $name $text $expected) }}{{ end }}
{{- end }}

{{- /* Converts a duration such as 1h30m, "1.5 hours", 01:30:00 or PT1H30M to nanoseconds. Returns 0 if it is invalid. */}}
{{- define "announcer.nanoseconds" -}}
{{- $text := trimPrefix "+" . }}
{{- $fraction := `([.,][0-9]{1,9})?` }}
{{- if regexMatch (printf `^[0-9]+:[0-9]+:[0-9]+%s$` $fraction) $text }}
{{- $text = regexReplaceAll `^(.*):(.*):(.*)$` $text "${1}h${2}m${3}s" }}
{{- else if regexMatch `^(?i)PT([0-9.,]+[HMS])+$` $text }}
{{- $text = substr 2 -1 $text | lower }}
{{- end }}
{{- $total := 0.0 }}
{{- /* Units are in descending order, and only the last one may have a fraction. */}}
{{- $valid := not (regexMatch `[0-9][.,][0-9]+[^0-9]+[0-9]|,\s*$` $text) }}
{{- range $unit := list
  (list `hours?|hrs?|h` 3600e9)
  (list `minutes?|mins?|m` 60e9)
  (list `seconds?|secs?|s` 1e9)
  (list `milliseconds?|millis?|msecs?|ms` 1e6)
  (list `microseconds?|micros?|[uµ]secs?|[uµ]s` 1e3)
  (list `nanoseconds?|nanos?|nsecs?|ns` 1.0) }}
{{- with regexFind (printf `^[0-9]+%s\s*(%s)(,\s+|\s+|[0-9]|$)` $fraction (first $unit)) $text }}
{{- $total = addf $total (mulf (regexFind `^[0-9.,]+` . | replace "," ".") (last $unit)) }}
{{- /* A digit at the end of the match belongs to the next unit. */}}
{{- $text = trimPrefix (regexReplaceAll `[0-9]$` . "") $text }}
{{- end }}
{{- end }}
{{- if and $valid (not $text) }}{{ $total }}{{ else }}0{{ end }}
{{- end }}

{{- /* Returns "true" for IPV4:PORT or [IPV6]:PORT, and otherwise nothing. */}}
{{- define "announcer.isSocketAddress" -}}
{{- $octet := `(25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])` }}
{{- $ipv4 := printf `(%s\.){3}%s` $octet $octet }}
{{- $port := regexFind `:[0-9]+$` . }}
{{- $host := trimSuffix $port . }}
{{- $valid := regexMatch (printf `^%s$` $ipv4) $host }}
{{- if regexMatch `^\[.*\]$` $host }}
{{- $address := regexReplaceAll `^\[|(%[0-9]+)?\]$` $host "" }}
{{- $address = regexReplaceAll (printf `:%s$` $ipv4) $address ":0:0" }}
{{- $groups := `([[:xdigit:]]{1,4}(:[[:xdigit:]]{1,4})*)?` }}
{{- $count := len (regexFindAll `[[:xdigit:]]+` $address -1) }}
{{- $isFull := and (regexMatch (printf `^%s$` $groups) $address) (eq $count 8) }}
{{- $valid = or $isFull (and (regexMatch (printf `^%s::%s$` $groups $groups) $address) (lt $count 8)) }}
{{- end }}
{{- if and $valid $port (le (atoi (trimPrefix ":" $port)) 65535) }}true{{ end }}
{{- end }}
