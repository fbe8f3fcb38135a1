// Command upstream makes up schedules from a fixed seed and prints what the parser of upstream's CronJob controller says of
// each: `go run upstream.go | gzip -9n > upstream.tsv.gz`, with github.com/robfig/cron/v3 v3.0.1.
//
// A line is schedule, time zone, time, and then the next time in seconds from there, "never", or the error after a "!".
package main

import (
	"fmt"
	"maps"
	"math/rand"
	"slices"
	"strings"
	"time"

	"github.com/robfig/cron/v3"
)

// Times around which clocks change, years end or dates are missing; past ones, as the rules of zones still change. Days
// without a midnight and changes of half an hour are not among them: there the parser takes wrong days, or none.
var moments = strings.Fields(`
	UTC 2015-12-31T23:59:59Z UTC 2016-02-28T10:17:31Z UTC 2017-06-15T00:00:00Z Asia/Kathmandu 2015-01-01T00:00:00Z
	Europe/Berlin 2016-03-27T00:30:00Z Europe/Berlin 2016-10-30T00:30:00Z Europe/Berlin 2016-10-30T01:00:00Z
	America/New_York 2017-03-12T06:59:59Z America/New_York 2017-11-05T05:30:00Z
	Australia/Sydney 2016-10-01T15:10:00Z Australia/Sydney 2017-04-01T14:45:00Z Europe/London 2015-03-28T23:30:00Z`)

var fields = []struct {
	low, high int
	names     string
}{{0, 59, ""}, {0, 23, ""}, {1, 31, ""}, {1, 12, "jan Feb MAR apr May JUN jul Aug SEP oct Nov DEC"}, {0, 6, "sun Mon TUE wed Thu FRI sat"}}

const odd = `0 7 60 24 32 13 99999999999999999999 +3 -1 x MON jan Sunday 1.5 é *-3 *-x/2 1-2-3 */0 */-1 */1/2 */a 5/ /5 , 1,,2 - "`
const words = `@yearly @annually @monthly @weekly @daily @midnight @hourly @reboot @Daily @ @every @every1h`

var random = rand.New(rand.NewSource(1))

func one(of string) string {
	all := strings.Fields(of)
	return all[random.Intn(len(all))]
}

func value(field int) string {
	f := fields[field]
	if f.names != "" && random.Intn(3) == 0 {
		return one(f.names)
	}
	return fmt.Sprint(f.low + random.Intn(f.high-f.low+1))
}

func part(field int) string {
	switch random.Intn(12) {
	case 0, 1, 2:
		return one("* * * ?")
	case 3, 4, 5:
		return one("* * ? "+value(field)) + "/" + fmt.Sprint(1+random.Intn(9))
	case 6, 7:
		from, to := value(field), value(field)
		if len(from) > len(to) || len(from) == len(to) && from > to && random.Intn(9) > 0 {
			from, to = to, from
		}
		return from + "-" + to + one("/2 /3 /1 , ,")
	default:
		return value(field)
	}
}

func schedule() string {
	if random.Intn(12) == 0 {
		return one(words)
	}
	if random.Intn(12) == 0 {
		text := "@every " + one("- + x 0") + fmt.Sprint(random.Intn(100))
		text = strings.TrimLeft(text, "x0")
		return text + one(". .5 .25 x") + one("h m s ms us µs ns d H") + one("30m 1.5s 0.0001h 7 .")
	}
	all := make([]string, 5)
	for i := range all {
		all[i] = part(i)
		for random.Intn(8) == 0 {
			all[i] += "," + part(i)
		}
	}
	if i := random.Intn(40); i < len(all) {
		all[i] = one(odd)
	}
	return strings.Join(all[:5-random.Intn(60)/59], " ")
}
func main() {
	lines := map[string]bool{}
	for len(lines) < 10000 {
		text, i := schedule(), 2*random.Intn(len(moments)/2)
		lines[strings.Join([]string{text, moments[i], moments[i+1], verdict(text, moments[i], moments[i+1])}, "\t")] = true
	}
	fmt.Println(strings.Join(slices.Sorted(maps.Keys(lines)), "\n"))
}

func verdict(line, zone, after string) string {
	parsed, err := cron.ParseStandard(line)
	if err != nil {
		return "!" + err.Error()
	}
	location, _ := time.LoadLocation(zone)
	from, _ := time.Parse(time.RFC3339, after)
	next := parsed.Next(from.In(location))
	if next.IsZero() {
		return "never"
	}
	return fmt.Sprint(next.Unix() - from.Unix())
}
